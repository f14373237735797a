// Loads, stores and asynchronous copies. Every access is checked for bounds and alignment.
// An address is the first three operands: a register, an offset, and whether it is 32 bits into shared memory.

static inline u64 address_of(Warp *warp, const s64 *operands, int lane) {
    u64 address = R(0)[lane] + operands[1];
    return operands[2] ? (u32)address | (u64)SHARED << SPACE_SHIFT : address;
}

static void find_array(Block *block, u64 address, u64 size) {
    REPEAT(i, block->launch->array_count) {
        block->array_start = block->launch->arrays[2 * i], block->array_end = block->launch->arrays[2 * i + 1];
        if (block->array_start <= address && address < block->array_end && size <= block->array_end - address) return;
    }
    fail(block, "no array has %lu bytes at %#lx", size, address);
}

static inline __attribute__((always_inline)) u8 *locate(Warp *warp, int lane, u64 address, u64 size, u64 alignment) {
    Block *block = warp->block;
    const Launch *launch = block->launch;
    u64 offset = address & ((1ul << SPACE_SHIFT) - 1);
    if (address & (alignment - 1)) fail(block, "misaligned address %#lx", address);
    switch (address >> SPACE_SHIFT) {
    case GLOBAL:
        if (address < block->array_start || address + size > block->array_end) find_array(block, address, size);
        return (u8 *)(address + launch->backing_offset);
    case SHARED:
        if (offset + size > launch->shared_bytes) fail(block, "%lu is beyond the end of shared memory", offset);
        return block->shared + offset;
    case LOCAL:
        if (offset + size > launch->local_bytes) fail(block, "%lu is beyond the end of local memory", offset);
        return warp->local + lane * launch->local_bytes + offset;
    case CONSTANT:
        if (offset + size > launch->constant_bytes) fail(block, "%lu is beyond the end of the arguments", offset);
        return launch->constants + offset;
    }
    fail(block, "invalid address %#lx", address);
}

// Operands: the address, the number of registers, the registers.
#define ACCESS(name, type, statement)                                                                \
    OPERATION(name##_##type) {                                                                       \
        u64 count = operands[3], size = count * sizeof(type), *values[4];                            \
        REPEAT(i, count) values[i] = R(4 + i);                                                       \
        EACH_LANE(lane, lanes) {                                                                     \
            type *memory = (type *)locate(warp, lane, address_of(warp, operands, lane), size, size); \
            REPEAT(i, count) statement;                                                              \
        }                                                                                            \
        return 0;                                                                                    \
    }
#define LOAD(type) ACCESS(ld, type, values[i][lane] = memory[i])
#define STORE(type) ACCESS(st, type, memory[i] = values[i][lane])
LOAD(s8) LOAD(s16) LOAD(s32) LOAD(s64) LOAD(u8) LOAD(u16) LOAD(u32) LOAD(u64)
STORE(u8) STORE(u16) STORE(u32) STORE(u64)

// Operands: the address, a register for what was there, and one with the number.
#define ATOMIC(name, replaces)                                                              \
    OPERATION(atom_##name##_s64) {                                                          \
        EACH_LANE(lane, lanes) {                                                            \
            s64 *memory = (s64 *)locate(warp, lane, address_of(warp, operands, lane), 8, 8); \
            s64 before = *memory, number = R(4)[lane];                                      \
            if (number replaces before) *memory = number;                                   \
            R(3)[lane] = before;                                                            \
        }                                                                                   \
        return 0;                                                                           \
    }
ATOMIC(min, <) ATOMIC(max, >)
OPERATION(atom_add_u32) {
    EACH_LANE(lane, lanes) {
        u32 *memory = (u32 *)locate(warp, lane, address_of(warp, operands, lane), 4, 4);
        u32 before = *memory;
        *memory = before + (u32)R(4)[lane];
        R(3)[lane] = before;
    }
    return 0;
}

// Operands: the local addresses of destination and source, and the size.
OPERATION(copy_parameter) {
    u64 size = operands[2];
    EACH_LANE(lane, lanes)
        memcpy(locate(warp, lane, operands[0], size, 1), locate(warp, lane, operands[1], size, 1), size);
    return 0;
}

// Operands: two addresses, the size, and a register with the bytes to read. The copy arrives only when it is awaited.
OPERATION(cp_async) {
    if (warp->copy_count + 32 > warp->copy_capacity)
        warp->copies = realloc(warp->copies, (warp->copy_capacity += 1024) * sizeof(Copy));
    EACH_LANE(lane, lanes) {
        u32 size = operands[6], source_size = R(7)[lane];
        if (source_size > size) fail(warp->block, "reads %u bytes of %u", source_size, size);
        u8 *to = locate(warp, lane, address_of(warp, operands, lane), size, size);
        u8 *source = source_size ? locate(warp, lane, address_of(warp, operands + 3, lane), source_size, size) : to;
        warp->copies[warp->copy_count++] = (Copy){to, source, lane, warp->committed_groups[lane], size, source_size};
    }
    return 0;
}

OPERATION(cp_commit_group) {
    EACH_LANE(lane, lanes) warp->committed_groups[lane]++;
    return 0;
}

// Operand: how many of the latest groups may stay in flight.
OPERATION(cp_wait_group) {
    u32 pending = 0;
    REPEAT(i, warp->copy_count) {
        Copy copy = warp->copies[i];
        if (lanes >> copy.lane & 1 && copy.group + operands[0] < warp->committed_groups[copy.lane]) {
            memmove(copy.to, copy.source, copy.source_size);
            memset(copy.to + copy.source_size, 0, copy.size - copy.source_size);
        } else {
            warp->copies[pending++] = copy;
        }
    }
    warp->copy_count = pending;
    return 0;
}

// Named barriers of a thread block, and barriers in shared memory.

static void release_if_complete(Block *block, int index) {
    __auto_type barrier = &block->barriers[index];
    u32 expected = barrier->expected ?: block->alive_threads;
    if (!barrier->arrived || barrier->arrived < expected) return;
    if (barrier->arrived > expected) fail(block, "more threads at barrier %d than were expected", index);
    REPEAT(i, block->warp_count) {
        Warp *warp = &block->warps[i];
        if (warp->waiting[index]) warp->vote = barrier->vote;
        warp->waiting[index] = 0;
    }
    barrier->arrived = barrier->vote = 0;
}

// Operands: registers with the barrier, its threads (0 for all) and a vote; whether bar_wait follows.
OPERATION(bar_arrive) {
    u32 first = __builtin_ctz(lanes), index = R(0)[first];
    if (index >= BARRIERS) fail(warp->block, "there is no barrier %u", index);
    __auto_type barrier = &warp->block->barriers[index];
    barrier->expected = R(1)[first];
    EACH_LANE(lane, lanes) barrier->arrived++, barrier->vote |= R(2)[lane] & 1;
    if (operands[3]) warp->waiting[index] |= lanes;
    release_if_complete(warp->block, index);
    return 0;
}

// Operands: registers with the barrier, and for whether any thread has voted yes.
OPERATION(bar_wait) {
    EACH_LANE(lane, lanes) R(1)[lane] = warp->vote;
    return lanes & warp->waiting[(u32)R(0)[__builtin_ctz(lanes)]];
}

typedef struct { u64 expected : 12, missing : 12, phase : 1, mark : 16, missing_bytes : 23; } MemoryBarrier;
enum { INITIALIZED = 0xBA55, ATOM_BYTES = 128 };

static MemoryBarrier *mbarrier_at(Warp *warp, const s64 *operands, int lane, int is_new) {
    MemoryBarrier *barrier = (MemoryBarrier *)locate(warp, lane, address_of(warp, operands, lane), 8, 8);
    if (!is_new && barrier->mark != INITIALIZED) fail(warp->block, "the barrier is not initialized");
    return barrier;
}

// Operands: the address, and a register with the number of arrivals in a phase.
OPERATION(mbarrier_init) {
    EACH_LANE(lane, lanes)
        *mbarrier_at(warp, operands, lane, 1) = (MemoryBarrier){R(3)[lane], R(3)[lane], 0, INITIALIZED};
    return 0;
}

static void end_phase_if_complete(MemoryBarrier *barrier) {
    if (!barrier->missing && !barrier->missing_bytes) barrier->missing = barrier->expected, barrier->phase ^= 1;
}

// Operands: the address, and a register with the bytes that copies will bring.
OPERATION(mbarrier_arrive) {
    EACH_LANE(lane, lanes) {
        MemoryBarrier *barrier = mbarrier_at(warp, operands, lane, 0);
        if (!barrier->missing) fail(warp->block, "more arrivals than were expected");
        barrier->missing--, barrier->missing_bytes += (u32)R(3)[lane];
        end_phase_if_complete(barrier);
    }
    return 0;
}

// Operands: the addresses of barrier, destination and map, and three coordinates. The destination is NaN from now on, until
// a thread waits for the barrier.
OPERATION(copy_tensor) {
    Block *block = warp->block;
    EACH_LANE(lane, lanes) {
        if (block->tensor_copy_count == MAX_TENSOR_COPIES) fail(block, "too many copies are in flight");
        TensorMap map = *(TensorMap *)locate(warp, lane, address_of(warp, operands + 6, lane), 128, 16);
        u8 *to = locate(warp, lane, address_of(warp, operands + 3, lane), map.box_tokens * ATOM_BYTES, 1024);
        memset(to, 0xFF, map.box_tokens * ATOM_BYTES);
        block->tensor_copies[block->tensor_copy_count++] =
            (TensorCopy){to, mbarrier_at(warp, operands, lane, 0), map, {R(9)[lane], R(10)[lane], R(11)[lane]}};
    }
    return 0;
}

static void land_tensor_copies(Warp *warp, MemoryBarrier *barrier) {
    Block *block = warp->block;
    for (int i = block->tensor_copy_count - 1; i >= 0; i--) {
        TensorCopy copy = block->tensor_copies[i];
        if (copy.barrier != barrier) continue;
        block->tensor_copies[i] = block->tensor_copies[--block->tensor_copy_count];
        REPEAT(row, copy.map.box_tokens) REPEAT(word, 8) {
            u64 column = copy.at[0] + 8 * word, token = copy.at[1] + row, run = copy.at[2];
            u64 address = copy.map.address + 2 * column + token * copy.map.strides[0] + run * copy.map.strides[1];
            u8 *to = copy.to + row * ATOM_BYTES + 16 * (word ^ row % 8);
            if (column < copy.map.shape[0] && token < copy.map.shape[1] && run < copy.map.shape[2])
                memcpy(to, locate(warp, 0, address, 16, 16), 16);
            else memset(to, 0, 16);
        }
        barrier->missing_bytes -= copy.map.box_tokens * ATOM_BYTES;
        end_phase_if_complete(barrier);
    }
}

// Operands: the address, and a register with the parity of the phase that must have ended.
OPERATION(mbarrier_wait) {
    Lanes waiting = 0;
    EACH_LANE(lane, lanes) {
        MemoryBarrier *barrier = mbarrier_at(warp, operands, lane, 0);
        if (barrier->phase == (u32)R(3)[lane]) land_tensor_copies(warp, barrier);
        if (barrier->phase == (u32)R(3)[lane]) waiting |= 1u << lane;
    }
    return waiting;
}

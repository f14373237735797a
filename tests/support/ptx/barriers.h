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

typedef struct { u16 expected, missing, phase, mark; } MemoryBarrier;
enum { INITIALIZED = 0xBA55 };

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

OPERATION(mbarrier_arrive) {
    EACH_LANE(lane, lanes) {
        MemoryBarrier *barrier = mbarrier_at(warp, operands, lane, 0);
        if (!--barrier->missing) barrier->missing = barrier->expected, barrier->phase ^= 1;
    }
    return 0;
}

// Operands: the address, and a register with the parity of the phase that must have ended.
OPERATION(mbarrier_wait) {
    Lanes waiting = 0;
    EACH_LANE(lane, lanes) if (mbarrier_at(warp, operands, lane, 0)->phase == (u32)R(3)[lane]) waiting |= 1u << lane;
    return waiting;
}

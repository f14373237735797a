// Infinities and NaN among the values, "irregular" elements. A weight of 0 would not keep them from a row.
//
// A kernel clears them in its copy of a tile, and computes that tile like any other. After the rows are stored, it reads
// the cleared keys again, and adds these elements to the rows that see them. Whatever is finite there no longer matters:
//
//   loop    values  1  NaN  3  ->  1  0  3       `cleared_keys` grows, unless the key is outside the block's view
//   end     out += NaN in rows that see the key   only if `cleared_keys` is not empty
//
// So padding costs only the clearing, and rows that do not see an element have the bits that a 0 would give them.
// Defines: ELEMENT, BLOCK_ROWS, WARPS, and NO_CALLS in a kernel that may call no function.
#pragma once
#include "fragment.cuh"
#include "simple.cuh"

// Tokens between which lie all keys in view whose values were cleared. Read it only after a barrier.
__shared__ Interval cleared_keys;

// Call it before `view_of_rows`, whose barriers show the result to all threads.
__device__ __forceinline__ void reset_cleared_keys() {
    if (threadIdx.x == 0) cleared_keys = {1ll << 62, -(1ll << 62)};
}

// The sign bits of the irregular elements of 32 bits; for float64 these are the high half of an element.
__device__ __forceinline__ uint32 irregular_signs(uint32 bits) {
    constexpr uint32 EXPONENTS[] = {0x7c007c00, 0x7f807f80, 0x7f800000, 0x7ff00000}, EXPONENT = EXPONENTS[ELEMENT];
    constexpr uint32 LOWEST_BITS = EXPONENT & ~(EXPONENT << 1), SIGNS = EXPONENT + LOWEST_BITS;
    return ((bits & EXPONENT) + LOWEST_BITS) & SIGNS;  // only an exponent of all ones carries
}

// Whether 16 bytes of elements hold an irregular one.
__device__ __forceinline__ bool is_irregular(const uint4& word) {
    if (ELEMENT == FLOAT64) return irregular_signs(word.y) | irregular_signs(word.w);
    if (ELEMENT == FLOAT32) {
        auto is_finite = [](uint32 bits) { return isfinite(__uint_as_float(bits)); };  // a single instruction
        return !(is_finite(word.x) & is_finite(word.y) & is_finite(word.z) & is_finite(word.w));
    }
    return irregular_signs(word.x) | irregular_signs(word.y) | irregular_signs(word.z) | irregular_signs(word.w);
}

// All bits of the elements that are finite.
__device__ __forceinline__ uint32 finite_bits(uint32 bits) {
    const uint32 signs = irregular_signs(bits);
    return ELEMENT <= BFLOAT16 ? ~((signs >> 15) * 0xffff) : ~uint32(int(signs) >> 31);
}

// Clear the irregular elements of 16 bytes. Return whether there was one.
__device__ __forceinline__ bool clear_word(uint4& word) {
    constexpr bool WIDE = ELEMENT == FLOAT64;
    const uint4 kept = {finite_bits(WIDE ? word.y : word.x), finite_bits(word.y), finite_bits(WIDE ? word.w : word.z), finite_bits(word.w)};
    word = {word.x & kept.x, word.y & kept.y, word.z & kept.z, word.w & kept.w};
    return ~(kept.x & kept.y & kept.z & kept.w);
}

// Those of `count` keys from the token `first` on that are in the block's view.
__device__ __forceinline__ Seen keys_in_view(const BlockView& view, int64 first, int count) {
    return {int(most(0, least(view.outer.low - first, count))), int(most(0, least(view.outer.high - first, count)))};
}

// Add `count` keys from the token `first` on to `cleared_keys`, if a lane has `cleared` one. For a whole warp.
__device__ __forceinline__ void note_cleared(bool cleared, int64 first, int count) {
    if (!__any_sync(~0u, cleared) || thread_now() % 32) return;
    atomicMin(&cleared_keys.low, first);
    atomicMax(&cleared_keys.high, first + count);
}

// Clear a tile in shared memory: KEYS vectors of WIDTH elements, PITCH elements apart, the first of the token `first`.
// By THREADS threads in whole warps, of which this is number `thread`. Each takes the words that `copy_rows` gives it for
// aligned vectors, AT_ONCE of them together. A barrier must follow.
template <int KEYS, int WIDTH, int PITCH, int THREADS, int AT_ONCE = 1, typename ELEMENT_TYPE>
__device__ __forceinline__ void clear_tile(ELEMENT_TYPE* values, const BlockView& view, int64 first, uint32 thread) {
    constexpr uint32 WORDS = WIDTH * sizeof(ELEMENT_TYPE) / 16, COUNT = KEYS * WORDS;
    auto word = [&](uint32 n) -> uint4& { return reinterpret_cast<uint4*>(values + n / WORDS * PITCH)[n % WORDS]; };
    bool irregular = false;
#pragma unroll AT_ONCE
    for (uint32 pass = 0; pass < COUNT; pass += THREADS)
        if (COUNT % THREADS == 0 || pass + thread < COUNT) irregular |= is_irregular(word(pass + thread));
    if (__builtin_expect(!__any_sync(~0u, irregular), 1)) return;
    const Seen in_view = keys_in_view(view, first, KEYS);
    bool cleared = false;
#pragma unroll 1
    for (uint32 n = thread; n < COUNT; n += THREADS) cleared |= clear_word(word(n)) & in_view.has(n / WORDS);
    note_cleared(cleared, first, KEYS);
}

// Clear the values of KEYS keys, from the token `first` on, that a warp has in registers. `each_word(visit)` calls
// `visit(word, key)` for those of the lane.
template <int KEYS, typename EachWord>
__device__ __forceinline__ void clear_registers(const BlockView& view, int64 first, EachWord each_word) {
    bool irregular = false;
    each_word([&](uint4& word, int) { irregular |= is_irregular(word); });
    if (__builtin_expect(!__any_sync(~0u, irregular), 1)) return;
    const Seen in_view = keys_in_view(view, first, KEYS);
    bool cleared = false;
    each_word([&](uint4& word, int key) { cleared |= clear_word(word) & in_view.has(key); });
    note_cleared(cleared, first, KEYS);
}

// Shared memory for the end of a block that has cleared values.
struct Restoring {
    double lse[BLOCK_ROWS];
    uint32 irregular_keys[WARPS];  // a bit for each thread
};

// A barrier of the first THREADS threads; others may have ended. So it is not the one of `__syncthreads`, nor 1 or 2 of half.cu.
template <int THREADS>
__device__ __forceinline__ void sync_threads() {
    __syncwarp();
    asm volatile("bar.sync 3, %0;" ::"n"(THREADS) : "memory");
}

// Whether the arrays of mask and bias show `token` to one of the first `rows` rows of the block.
__device__ __forceinline__ bool arrays_show(const Call& call, const Place& block, int rows, int64 token) {
    const bool rows_differ = call.mask_strides.token || call.pair_strides.token;
#pragma unroll 1
    for (int64 row = block.row; row < block.row + (rows_differ ? rows : 1); ++row) {
        bool shown = true;
#ifdef SELECTS
        shown = call.mask[element_of(call.mask_strides, block, row) + least(token - call.mask_start, call.mask_keys - 1)];
#endif
        if constexpr (PAIRS >= 0) {
            const int64 at = element_of(call.pair_strides, block, row) + least(token, call.pair_keys - 1);
            shown &= load_element<PAIRS, double>(call.pairs, at) != negative_infinity(0.0);
        }
        if (shown) return true;
    }
    return false;
}

// Whether `holds(element)` for one of the values of a piece's `key`.
template <typename REAL, typename Holds>
__device__ __forceinline__ bool any_value(const Call& call, const Piece& piece, const Place& block, int64 key, Holds holds) {
    const int64 first = element_of(call.value_strides, block, key);
    bool any = false;
#pragma unroll 4
    for (int column = 0; column < call.value_dim; ++column) any |= holds(load_element<ELEMENT, REAL>(piece.values, first + column));
    return any;
}

// Add the irregular values of a piece's `key` to what is stored of `row`, if that sees the key. By one thread.
template <typename REAL>
__device__ __forceinline__ void restore_pair(const Call& call, const Piece& piece, const Place& block, int64 row, int64 key, double lse) {
    if (lse != lse) return;  // the whole row is NaN
    const REAL score = visible_score<ELEMENT, REAL>(call, piece, block, row, key);
    if (score == negative_infinity(REAL(0))) return;
    const REAL weight = exp_of(REAL(score - lse));  // if it is 0, an infinity gives NaN
    const Destination to = destination_of<REAL>(call, block, row);
    const int64 first = element_of(call.value_strides, block, key);
#pragma unroll 1
    for (int column = 0; column < call.value_dim; ++column) {
        const REAL value = load_element<ELEMENT, REAL>(piece.values, first + column);
        if (isfinite(value)) continue;
        const REAL stored = load_element<REAL>(to.array, to.kind, to.first + column);
        store_element(to.array, to.kind, to.first + column, stored + weight * value);
    }
}

// Add the irregular values of `cleared_keys` to the stored rows. First each thread looks at a key, then each at a row.
template <typename REAL, int THREADS>
#ifdef NO_CALLS
__forceinline__
#else  // as a function of its own, it takes no registers from the kernel's loop
__noinline__
#endif
__device__ void restore_values(const Call& call, const Place block, const BlockView& view, Restoring& shared) {
    const int rows = int(least(call.query_tokens - block.row, BLOCK_ROWS));
#pragma unroll 1
    for (int number = 0; number < call.piece_count; ++number) {
        const Piece& piece = call.pieces[number];
        const int64 begin = most(most(cleared_keys.low, view.outer.low) - piece.start, 0);
        const int64 end = least(least(cleared_keys.high, view.outer.high) - piece.start, piece.tokens);
#pragma unroll 1
        for (int64 first = begin; first < end; first += THREADS) {
            const int64 key = first + threadIdx.x;
            bool irregular = false;
            if (key < end && arrays_show(call, block, rows, piece.start + key))
                irregular = any_value<REAL>(call, piece, block, key, [](REAL value) { return !isfinite(value); });
            const uint32 of_warp = __ballot_sync(~0u, irregular);
            if (threadIdx.x % 32 == 0) shared.irregular_keys[threadIdx.x / 32] = of_warp;
            sync_threads<THREADS>();  // the first one also shows the stored rows to all threads
#pragma unroll 1
            for (int row = threadIdx.x; row < rows; row += THREADS)
#pragma unroll 1
                for (int warp = 0; warp < THREADS / 32; ++warp)
#pragma unroll 1
                    for (uint32 left = shared.irregular_keys[warp]; left; left &= left - 1) {
                        const int lane = __popc(~left & (left - 1));
                        restore_pair<REAL>(call, piece, block, block.row + row, first + 32 * warp + lane, shared.lse[row]);
                    }
            sync_threads<THREADS>();
        }
    }
}

// Store the rows by `end_rows(lse)`, which passes its argument to `end_of_row`, and add what was cleared. By the first
// THREADS threads, which must have passed a barrier since the last clearing. `room` may have been in use until now.
template <typename REAL, int THREADS, typename EndRows>
__device__ __forceinline__ void end_and_restore(const Call& call, const Place& block, const BlockView& view, void* room, EndRows end_rows) {
    Restoring& shared = *static_cast<Restoring*>(room);
    const bool restores = cleared_keys.low < cleared_keys.high;
    if (restores) sync_threads<THREADS>();
    end_rows(restores ? shared.lse : nullptr);
    if (__builtin_expect(restores, 0)) restore_values<REAL, THREADS>(call, block, view, shared);
}

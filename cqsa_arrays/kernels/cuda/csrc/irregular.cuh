// Handling of infinities and NaN among the values, called "irregular" elements here.
//
// A hidden value gets a weight of 0, but 0 times an irregular element is NaN. So a kernel replaces these elements by 0
// ("clears" them) in its copy of a tile, and computes that tile like any other. After it has stored its rows, it reads
// the values of the cleared keys again, and adds the irregular elements to the rows that see them. The result there is
// not finite, so the finite sum that was stored does not matter.
//
//   loop    values  1  NaN  3  ->  1  0  3        `cleared_keys` grows, unless the key is outside the block's view
//   end     out += NaN in rows that see the key   only if `cleared_keys` is not empty
//
// Padding therefore costs only the clearing. A row that does not see an irregular element gets the same bits as if the
// element were 0.
// Defines: ELEMENT, BLOCK_ROWS, WARPS, and NO_CALLS in a kernel that may call no function.
#pragma once
#include "fragment.cuh"
#include "simple.cuh"

// A range of tokens that contains every key in view whose values were cleared. Read it only after a barrier.
__shared__ Interval cleared_keys;

// Call this before `view_of_rows`, whose barriers make the result visible to all threads.
__device__ __forceinline__ void reset_cleared_keys() {
    if (threadIdx.x == 0) cleared_keys = {1ll << 62, -(1ll << 62)};
}

// A mask with the sign bit set for each irregular element in `bits`. For float64, pass the high half of an element.
__device__ __forceinline__ uint32 irregular_signs(uint32 bits) {
    constexpr uint32 EXPONENTS[] = {0x7c007c00, 0x7f807f80, 0x7f800000, 0x7ff00000};  // by ElementKind
    constexpr uint32 EXPONENT = EXPONENTS[ELEMENT];
    constexpr uint32 LOWEST_BITS = EXPONENT & ~(EXPONENT << 1);
    constexpr uint32 SIGNS = EXPONENT + LOWEST_BITS;
    return ((bits & EXPONENT) + LOWEST_BITS) & SIGNS;  // only an exponent of all ones carries into the sign
}

// Whether a 16-byte word holds an irregular element.
__device__ __forceinline__ bool has_irregular(const uint4& word) {
    if (ELEMENT == FLOAT64) return irregular_signs(word.y) | irregular_signs(word.w);
    if (ELEMENT == FLOAT32) {
        auto is_finite = [](uint32 bits) { return isfinite(__uint_as_float(bits)); };  // a single instruction
        return !(is_finite(word.x) & is_finite(word.y) & is_finite(word.z) & is_finite(word.w));
    }
    return irregular_signs(word.x) | irregular_signs(word.y) | irregular_signs(word.z) | irregular_signs(word.w);
}

// A mask with ones in all bits of the finite elements in `bits`, and zeros in the others.
__device__ __forceinline__ uint32 finite_mask(uint32 bits) {
    const uint32 signs = irregular_signs(bits);
    return ELEMENT <= BFLOAT16 ? ~((signs >> 15) * 0xffff) : ~uint32(int(signs) >> 31);
}

// Clear the irregular elements of a 16-byte word. Return whether there were any.
__device__ __forceinline__ bool clear_word(uint4& word) {
    constexpr bool IS_DOUBLE = ELEMENT == FLOAT64;  // then the high half decides for both halves
    const uint4 keep = {finite_mask(IS_DOUBLE ? word.y : word.x), finite_mask(word.y),
                        finite_mask(IS_DOUBLE ? word.w : word.z), finite_mask(word.w)};
    word = {word.x & keep.x, word.y & keep.y, word.z & keep.z, word.w & keep.w};
    return ~(keep.x & keep.y & keep.z & keep.w);
}

// The keys in the block's view, among the `count` keys from token `first` on.
__device__ __forceinline__ TileKeys keys_in_view(const BlockView& view, int64 first, int count) {
    return {int(max64(0, min64(view.outer.low - first, count))), int(max64(0, min64(view.outer.high - first, count)))};
}

// If any lane has `cleared` an element, add the `count` keys from token `first` on to `cleared_keys`.
// All lanes of the warp must call.
__device__ __forceinline__ void record_cleared(bool cleared, int64 first, int count) {
    if (!__any_sync(~0u, cleared) || thread_now() % 32) return;
    atomicMin(&cleared_keys.low, first);
    atomicMax(&cleared_keys.high, first + count);
}

// Clear a tile in shared memory: KEYS vectors of WIDTH elements, PITCH elements apart, from token `first` on.
//
// THREADS threads in whole warps call this, and `thread` is the caller's index among them. Each thread checks the same
// words that `copy_rows` assigns to it for aligned vectors, AT_ONCE words at a time. A barrier must follow.
template <int KEYS, int WIDTH, int PITCH, int THREADS, int AT_ONCE = 1, typename ELEMENT_TYPE>
__device__ __forceinline__ void clear_tile(ELEMENT_TYPE* values, const BlockView& view, int64 first, uint32 thread) {
    constexpr uint32 ROW_WORDS = WIDTH * sizeof(ELEMENT_TYPE) / 16;
    constexpr uint32 TILE_WORDS = KEYS * ROW_WORDS;
    auto word = [&](uint32 n) -> uint4& {
        return reinterpret_cast<uint4*>(values + n / ROW_WORDS * PITCH)[n % ROW_WORDS];
    };
    bool irregular = false;
#pragma unroll AT_ONCE
    for (uint32 begin = 0; begin < TILE_WORDS; begin += THREADS)
        if (TILE_WORDS % THREADS == 0 || begin + thread < TILE_WORDS) irregular |= has_irregular(word(begin + thread));
    if (__builtin_expect(!__any_sync(~0u, irregular), 1)) return;

    const TileKeys in_view = keys_in_view(view, first, KEYS);
    bool cleared = false;
#pragma unroll 1
    for (uint32 n = thread; n < TILE_WORDS; n += THREADS) cleared |= clear_word(word(n)) & in_view.has(n / ROW_WORDS);
    record_cleared(cleared, first, KEYS);
}

// Clear values that a warp holds in registers: those of KEYS keys from token `first` on.
// `each_word(visit)` must call `visit(word, key)` for each word of the calling lane.
template <int KEYS, typename EachWord>
__device__ __forceinline__ void clear_registers(const BlockView& view, int64 first, EachWord each_word) {
    bool irregular = false;
    each_word([&](uint4& word, int) { irregular |= has_irregular(word); });
    if (__builtin_expect(!__any_sync(~0u, irregular), 1)) return;

    const TileKeys in_view = keys_in_view(view, first, KEYS);
    bool cleared = false;
    each_word([&](uint4& word, int key) { cleared |= clear_word(word) & in_view.has(key); });
    record_cleared(cleared, first, KEYS);
}

// The shared memory of `restore_values`.
struct RestoreScratch {
    double lse[BLOCK_ROWS];
    uint32 irregular_keys[WARPS];  // a bit for each thread
};

// A barrier for the first THREADS threads; the others may have exited.
// It uses barrier 3, because `__syncthreads` uses 0, and half.cu uses 1 and 2.
template <int THREADS>
__device__ __forceinline__ void sync_threads() {
    __syncwarp();
    asm volatile("bar.sync 3, %0;" ::"n"(THREADS) : "memory");
}

// Whether the mask and bias arrays show `token` to any of the first `rows` rows of the block.
__device__ __forceinline__ bool arrays_show(const Call& call, const Place& block, int rows, int64 token) {
    const bool rows_differ = call.mask_strides.token || call.pair_strides.token;
#pragma unroll 1
    for (int64 row = block.row; row < block.row + (rows_differ ? rows : 1); ++row) {
        bool shown = true;
#ifdef SELECTS
        const int64 column = min64(token - call.mask_start, call.mask_keys - 1);
        shown = call.mask[element_of(call.mask_strides, block, mask_row_of(call, row)) + column];
#endif
        if constexpr (PAIRS >= 0) {
            const int64 index = element_of(call.pair_strides, block, row) + min64(token, call.pair_keys - 1);
            shown &= load_element<PAIRS, double>(call.pairs, index) != negative_infinity(0.0);
        }
        if (shown) return true;
    }
    return false;
}

// Whether `predicate(element)` is true for any element in the value vector of a piece's `key`.
template <typename REAL, typename Predicate>
__device__ __forceinline__ bool any_value(
    const Call& call, const Piece& piece, const Place& block, int64 key, Predicate predicate) {
    const int64 first = key_element_of(call.value_strides, block, key);
    bool any = false;
#pragma unroll 4
    for (int column = 0; column < call.value_dim; ++column)
        any |= predicate(load_element<ELEMENT, REAL>(piece.values, first + column));
    return any;
}

// If `row` sees a piece's `key`, add the key's irregular values to the stored row. One thread calls this.
template <typename REAL>
__device__ __forceinline__ void restore_pair(
    const Call& call, const Piece& piece, const Place& block, int64 row, int64 key, double lse) {
    if (lse != lse) return;  // the whole row is NaN already
    const REAL score = visible_score<ELEMENT, REAL>(call, piece, block, row, key);
    if (score == negative_infinity(REAL(0))) return;
    const REAL weight = exp_of(REAL(score - lse));  // if this underflows to 0, an infinite value gives NaN
    const Destination to = destination_of<REAL>(call, block, row);
    const int64 first = key_element_of(call.value_strides, block, key);
#pragma unroll 1
    for (int column = 0; column < call.value_dim; ++column) {
        const REAL value = load_element<ELEMENT, REAL>(piece.values, first + column);
        if (isfinite(value)) continue;
        const REAL stored = load_element<REAL>(to.array, to.kind, to.first + column);
        store_element(to.array, to.kind, to.first + column, stored + weight * value);
    }
}

// Add the irregular values of `cleared_keys` to the stored rows, THREADS keys at a time. `shared.lse` must hold the
// log-sum-exp of each row, from which `restore_pair` computes the weights.
template <typename REAL, int THREADS>
#ifdef NO_CALLS
__forceinline__
#else  // as a separate function, it takes no registers from the kernel's loop
__noinline__
#endif
__device__ void restore_values(const Call& call, const Place block, const BlockView& view, RestoreScratch& shared) {
    const int rows = int(min64(call.query_tokens - block.row, BLOCK_ROWS));
#pragma unroll 1
    for (int piece_index = 0; piece_index < call.piece_count; ++piece_index) {
        const Piece& piece = call.pieces[piece_index];
        const int64 begin = max64(max64(cleared_keys.low, view.outer.low) - piece.start, 0);
        const int64 end = min64(min64(cleared_keys.high, view.outer.high) - piece.start, piece.tokens);
#pragma unroll 1
        for (int64 first_key = begin; first_key < end; first_key += THREADS) {
            // Each thread checks one key: whether its value is irregular, unless the mask and bias arrays hide it from
            // all rows. `cleared_keys` is only a range, and may include regular keys.
            const int64 key = first_key + threadIdx.x;
            bool irregular = false;
            if (key < end && arrays_show(call, block, rows, piece.start + key))
                irregular = any_value<REAL>(call, piece, block, key, [](REAL value) { return !isfinite(value); });
            const uint32 ballot = __ballot_sync(~0u, irregular);
            if (threadIdx.x % 32 == 0) shared.irregular_keys[threadIdx.x / 32] = ballot;
            sync_threads<THREADS>();  // the first time, this also makes the stored rows visible to all threads

            // Each thread adds all irregular keys to its own rows.
#pragma unroll 1
            for (int row = threadIdx.x; row < rows; row += THREADS)
#pragma unroll 1
                for (int warp = 0; warp < THREADS / 32; ++warp)
#pragma unroll 1
                    for (uint32 bits = shared.irregular_keys[warp]; bits; bits &= bits - 1) {
                        const int lane = __popc(~bits & (bits - 1));  // the lowest set bit
                        restore_pair<REAL>(
                            call, piece, block, block.row + row, first_key + 32 * warp + lane, shared.lse[row]);
                    }
            sync_threads<THREADS>();
        }
    }
}

// Store the block's rows by calling `end_rows(lse)`, then add the values that were cleared.
//
// `end_rows` must pass its argument to `end_of_row` as `block_lse`. The first THREADS threads call this, and must have
// passed a barrier since the last clearing. `scratch` is shared memory, which may have had another use until now.
template <typename REAL, int THREADS, typename EndRows>
__device__ __forceinline__ void end_and_restore(
    const Call& call, const Place& block, const BlockView& view, void* scratch, EndRows end_rows) {
    RestoreScratch& shared = *static_cast<RestoreScratch*>(scratch);
    const bool any_cleared = cleared_keys.low < cleared_keys.high;
    if (any_cleared) sync_threads<THREADS>();
    end_rows(any_cleared ? shared.lse : nullptr);
    if (__builtin_expect(any_cleared, 0)) restore_values<REAL, THREADS>(call, block, view, shared);
}

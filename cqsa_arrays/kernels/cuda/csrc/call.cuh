// What one launch computes: the contract of every CUDA kernel of this folder.
//
// For each batch entry, head and row, a launch computes the softmax statistics over the keys of `pieces` that the row
// sees. It then merges them into the row's state, or finishes the row:
//
//   score   s_j = scale * q . k_j, or the result of score.cuh      for keys  low(row) <= j < high(row)
//   state   l = sum exp(s_j - m),  acc = sum exp(s_j - m) v_j      m is chosen so that l is near 1; acc is row-major
//   output  acc / l,  lse = m + log(l)  (natural logarithm)        a row that saw no key: empty_value, lse -inf
//
//           pieces[0]        pieces[1]       keys, piece by piece, in tiles of BLOCK_KEYS
//   rows  +---+---+---+    +---+---+--
//   of a  |   |   |   |    |   |   |         a block of BLOCK_ROWS rows walks the tiles from left to right;
//   block +---+---+---+    +---+---+--       it skips tiles that none of its rows sees,
//                                            and applies the mask only in tiles that some row sees in part
//
// Sums have three levels, so that the error does not grow with the number of keys. Each span of `span_keys` keys is
// summed from zero (in double.cu, from the rounding error of the earlier spans). The spans of a launch are summed from
// zero. That total is merged into the state once. See Blanchard, Higham and Mary, "A class of fast and accurate
// summation algorithms" (2020). Rows are independent and nothing is added atomically: a call always has the same bits.
//
// If few rows see many keys, the keys are split into parts of `part_keys`. Each part has its own blocks and its own
// state, as if it were another batch entry. merge.cu merges these states in a fixed order (Dao et al.,
// "Flash-Decoding for long-context inference").
//
// This file needs no header of the toolkit: NVRTC compiles it as it is.
#pragma once

typedef long long int64;
typedef unsigned int uint32;

constexpr int MAX_PIECES = 64;
constexpr int CONSTANTS = 32;
constexpr int PART_UNIT = 768;  // the kernels of attention divide keys into parts of multiples of this
constexpr double LN2 = 0.693147180559945309417;
constexpr double LOG2E = 1.44269504088896340736;

// Consecutive keys and their values.
struct Piece {
    const void *keys, *values;  // of batch entry 0, head 0
    int64 start;                // the token of the first key
    int64 tokens;               // the number of keys, below 2^30
};

// Strides in elements between batch entries, heads and tokens. Vectors are contiguous.
struct Strides {
    int64 batch, head, token;
};

// Strides of `row_low` and `row_high`. A stride is 0 along an axis whose entries share their bounds.
// If `row` is 0, the bounds are diagonals: they count from each row's own token.
struct BoundSteps {
    int64 batch, head, row;
};

enum ElementKind { FLOAT16, BFLOAT16, FLOAT32, FLOAT64 };

// The argument of a launch. `CALL` in call.py has the same fields in the same order.
struct Call {
    Piece pieces[MAX_PIECES];
    const void *queries;
    void *acc, *m, *l;                  // the state; null if no state is read or written
    void *out, *lse;                    // null unless this launch finishes the rows; lse is optional
    const int64 *row_low, *row_high;    // the keys that each row sees; if null, the diagonals below apply
    BoundSteps bound_steps;
    Strides query_strides, key_strides, value_strides, acc_strides, out_strides;
    Strides stat_strides;               // of m and l
    Strides lse_strides;
    int64 query_start;                  // the token of the first row
    int64 query_tokens;                 // the number of rows, below 2^31
    int64 low_diagonal, high_diagonal;  // token t sees  t + low_diagonal <= j <= t + high_diagonal
    int64 span_keys;                    // a multiple of every BLOCK_KEYS, below 2^30
    double scale;
    int piece_count;
    int batches, heads;
    int head_dim, value_dim;
    int fresh;                          // 1: no row has seen a key yet, so the state is not read
    int out_kind;                       // the ElementKind of out
    int aligned;                        // 1: queries, keys and values have addresses and sizes divisible by 16 bytes
    int parts;                          // the number of parts of the keys, if they are split
    int tokens;                         // rows of several heads may follow each other: row r is token  r % tokens
    int64 part_keys;                    // keys in a part, a multiple of every BLOCK_KEYS
    int64 heads_per_key;                // this many consecutive heads share one head of keys and values

    // For merge.cu: the number of partial states, and their address.
    int64 merged;
    const void *partial;

    // For score.cuh. Numbers, factors, tables and constants have the kernel's arithmetic type, float or double.
    const void *numbers;                // a vector for each head
    const void *factors;                // a factor for each coordinate of q - k
    const void *tables;                 // indexed by tokens; each has `table_length` entries
    Strides number_strides;
    int64 table_length;
    int64 bias_first, bias_last;        // the table of a bias by distance covers this range of  key - token
    // A number for each pair. Each row has a contiguous vector of `pair_keys` numbers, for all keys.
    const void *pairs;
    Strides pair_strides;
    int64 pair_keys;
    // With SELECTS, a row sees only those keys of its interval whose byte is not 0. Each row has `mask_keys` bytes,
    // from token `mask_start` on. The last byte also applies to all later keys. Rows may share their bytes: then
    // `mask_rows` has the row of `mask` for each row of the launch. These never fall, and skip no row of `mask`.
    const unsigned char *mask;
    const int *mask_rows;
    Strides mask_strides;
    int64 mask_start;
    int64 mask_keys;
    double constants[CONSTANTS];
    int64 pair_step, mask_step;         // with TRANSPOSED: the strides of `pairs` and `mask` from key to key

    // Long values are computed in slices. The first slice stores the scores of the first `kept_tiles` tiles of
    // `kept_blocks` blocks, and the other slices load them (tiled/block.cuh). To make the scores fit in memory, a
    // launch may cover only some blocks, from `first_block` on.
    void *kept_scores;
    int first_block;
    int kept_blocks;
    int kept_tiles;
    int loads_scores;

    double empty_value;                 // the output of a row that saw no key
};

// In some kernels of tiled/, the rows are keys. They read bias and mask arrays across the contiguous axis.
#ifndef TRANSPOSED
#define TRANSPOSED 0
#endif

// The offset of `key` in a row of a bias or mask array. `stride` matters only with TRANSPOSED.
template <typename Index>
__device__ __forceinline__ auto offset_of_key(Index key, int64 stride) {
    if constexpr (TRANSPOSED) return key * stride;
    else return key;
}

// The keys  low <= j < high.
struct Interval {
    int64 low, high;
};

// The index in `row_low` and `row_high` at which the bounds of the block's head begin. `view_of_rows` sets it.
// It is in shared memory because the main loops have no register to spare.
__shared__ int64 first_bound;

// The keys that a row sees, in the head whose bounds begin at index `first`.
__device__ __forceinline__ Interval visible_keys(const Call& call, int64 row, const int64& first = first_bound) {
    // In 32 bits, because a 64-bit remainder would be a function call.
    if (call.tokens < call.query_tokens) row = uint32(row) % uint32(call.tokens);
    const int64 token = call.query_start + row;
    if (!call.row_low) return {token + call.low_diagonal, token + call.high_diagonal + 1};
    const int64 index = first + (call.bound_steps.row ? row : 0);
    const int64 origin = call.bound_steps.row ? 0 : token;
    return {origin + call.row_low[index], origin + call.row_high[index]};
}

// The keys that the rows of a block see.
struct BlockView {
    Interval inner;  // every row sees all of these keys
    Interval outer;  // no row sees a key outside these
};

__device__ __forceinline__ int64 min64(int64 a, int64 b) { return a < b ? a : b; }
__device__ __forceinline__ int64 max64(int64 a, int64 b) { return a > b ? a : b; }

// The keys that a row sees, counted from the first key of a tile.
struct TileKeys {
    int low, high;

    __device__ __forceinline__ bool has(int key) const { return key >= low && key < high; }
};

// The keys that `row` sees in a tile of `width` keys from token `first` on, of which only `count` exist.
// Rows past the end of the launch get the result of the last row.
__device__ __forceinline__ TileKeys seen_in_tile(const Call& call, int64 row, int64 first, int count, int width) {
    const Interval keys = visible_keys(call, min64(row, call.query_tokens - 1));
    return {int(max64(0, min64(keys.low - first, width))), int(max64(0, min64(keys.high - first, count)))};
}

// The view of the rows of `a` and `b` together.
__device__ __forceinline__ BlockView join_views(const BlockView& a, const BlockView& b) {
    return {{max64(a.inner.low, b.inner.low), min64(a.inner.high, b.inner.high)},
            {min64(a.outer.low, b.outer.low), max64(a.outer.high, b.outer.high)}};
}

// The work of one thread block.
struct Place {
    int batch, head;
    int64 row;  // its first row
    int part;   // its part of the keys
};

// The index of the first element of `row` in an array with these strides, for the head of `place`.
__device__ __forceinline__ int64 element_of(const Strides& strides, const Place& place, int64 row) {
    return place.batch * strides.batch + place.head * strides.head + row * strides.token;
}

// The head of the block's keys and values. `view_of_rows` sets it; like `first_bound`, it saves a register.
__shared__ int block_key_head;

// `element_of` for keys and values.
__device__ __forceinline__ int64 key_element_of(const Strides& strides, const Place& place, int64 key) {
    return place.batch * strides.batch + block_key_head * strides.head + key * strides.token;
}

#ifdef SELECTS
// The row of `call.mask` for a row of the launch, which must exist.
__device__ __forceinline__ int64 mask_row_of(const Call& call, int64 row) {
    return call.mask_rows ? call.mask_rows[row] : row;
}

// Keys are grouped into cells. The key map has two bits for each cell: whether the mask shows any of its keys to any
// row of the block, and whether it shows all of them to all rows. It is written before the first walk and only read
// afterwards, so all threads skip and mask the same tiles without a barrier.
//
// Cell c of a piece begins at the piece's key  c << shift, and uses bit  c % piece_bits  of the piece's bits.
// `shift` is raised until the cells in the block's view fit.
constexpr int MAP_CELLS = 2048;
constexpr int MIN_CELL_SHIFT = 4;
struct KeyMap {
    uint32 any_shown[MAP_CELLS / 32];
    uint32 all_shown[MAP_CELLS / 32];
    int shift;       // log2 of the keys in a cell
    int piece_bits;  // bits for each piece, a power of 2
};
__shared__ KeyMap key_map;

// The bits that are set in any byte of a part of the mask, and those set in all of them, by position in a 32-bit word.
struct ByteSummary {
    uint32 any = 0, all = ~0u;

    __device__ __forceinline__ void add(uint32 word) {
        any |= word;
        all &= word;
    }
    __device__ __forceinline__ void add(unsigned char byte) { add(byte * 0x01010101u); }
    __device__ __forceinline__ void add(const uint4 words) {
        any |= words.x | words.y | words.z | words.w;
        all &= words.x & words.y & words.z & words.w;
    }

    // Whether all bytes are true. It is certain only for the usual 1; tiles with other values may get masked in vain.
    __device__ __forceinline__ bool is_all_true() const { return (all & 0x01010101) == 0x01010101; }
};

// Summarise `rows` x `columns` bytes, eight rows at a time. The scan ends as soon as it has met both true and false.
template <typename Word>
__device__ __forceinline__ ByteSummary scan_bytes(const unsigned char* bytes, int64 stride, int rows, int columns) {
    ByteSummary summary;
    auto is_mixed = [&] { return summary.any && !summary.is_all_true(); };
    auto add_word = [&](const unsigned char* address) { summary.add(*reinterpret_cast<const Word*>(address)); };
#pragma unroll 1
    for (int column = 0; column < columns && !is_mixed(); column += sizeof(Word)) {
        const unsigned char* next = bytes + column;
        int remaining = rows;
#pragma unroll 1
        for (; remaining >= 8 && !is_mixed(); remaining -= 8)
#pragma unroll
            for (int i = 0; i < 8; ++i, next += stride) add_word(next);
#pragma unroll 1
        for (; remaining > 0 && !is_mixed(); --remaining, next += stride) add_word(next);
    }
    return summary;
}

// Fill `key_map` for the keys `seen` and the block's `rows` rows. A thread scans one cell at a time.
// All THREADS threads must call. Ends with a barrier.
template <int THREADS>
__device__ __forceinline__ void map_keys(const Call& call, const Place& block, int rows, const Interval seen) {
    const int64 first_row = mask_row_of(call, block.row);
    const int64 last_row = mask_row_of(call, min64(block.row + rows, call.query_tokens) - 1);
    const unsigned char* mask = call.mask + element_of(call.mask_strides, block, first_row);
    const int64 stride = call.mask_strides.token;
    rows = stride ? int(last_row - first_row) + 1 : 1;  // with stride 0, all rows share a mask
    // A token as an offset in a piece, clamped to the piece.
    auto in_piece = [&](int piece, int64 token) {
        return max64(0, min64(token - call.pieces[piece].start, call.pieces[piece].tokens));
    };

    // Divide the bits among the pieces, then enlarge the cells until those of every piece fit.
    int shift = MIN_CELL_SHIFT;
    int piece_bits = MAP_CELLS;
    while (piece_bits * call.piece_count > MAP_CELLS) piece_bits /= 2;
    for (int piece = 0; piece < call.piece_count; ++piece)
        while (((in_piece(piece, seen.high) - 1) >> shift) - (in_piece(piece, seen.low) >> shift) >= piece_bits)
            ++shift;

    static_assert(MAP_CELLS / MAX_PIECES % 32 == 0, "all lanes of a warp work on the same piece");
#pragma unroll 1
    for (int bit = threadIdx.x; bit < piece_bits * call.piece_count; bit += THREADS) {
        // The cell that uses this bit, and its keys that are in view. Cell c uses bit  c % piece_bits  of its piece.
        const int piece = bit / piece_bits;
        const int64 low = in_piece(piece, seen.low);
        const int64 first_cell = low >> shift;
        const int64 cell = first_cell + ((bit - first_cell) & (piece_bits - 1));
        const int64 begin = max64(cell << shift, low);
        const int64 end = min64((cell + 1) << shift, in_piece(piece, seen.high));
        ByteSummary summary;
        if (begin < end) {
            // Keys past the end of the mask use its last byte.
            const int64 column = min64(call.pieces[piece].start + begin - call.mask_start, call.mask_keys - 1);
            const int columns = int(min64(end - begin, call.mask_keys - column));
            const unsigned char* bytes = mask + offset_of_key(column, call.mask_step);
            // Scan along the contiguous axis, in the widest words that the alignment allows.
            const bool transposed = TRANSPOSED && call.mask_step != 1;
            const int64 pitch = transposed ? call.mask_step : stride;
            const int vectors = transposed ? columns : rows;
            const int length = transposed ? rows : columns;
            const int64 alignment = reinterpret_cast<int64>(bytes) | pitch | length;
            if (alignment % 16 == 0) summary = scan_bytes<uint4>(bytes, pitch, vectors, length);
            else if (alignment % 4 == 0) summary = scan_bytes<uint32>(bytes, pitch, vectors, length);
            else summary = scan_bytes<unsigned char>(bytes, pitch, vectors, length);
        }
        const uint32 any_shown = __ballot_sync(~0u, summary.any);
        const uint32 all_shown = __ballot_sync(~0u, summary.is_all_true());
        if (bit % 32 == 0) {
            key_map.any_shown[bit / 32] = any_shown;
            key_map.all_shown[bit / 32] = all_shown;
        }
    }
    if (threadIdx.x == 0) {
        key_map.shift = shift;
        key_map.piece_bits = piece_bits;
    }
    __syncthreads();
}
#endif

// The offset of the first tile of a piece, from `offset` on, that the mask array does not hide entirely.
// The result is at least `end` if there is no such tile.
template <int TILE>
__device__ __forceinline__ int next_shown_tile(int piece, int offset, int end) {
#ifdef SELECTS
    const int shift = key_map.shift;
    const int piece_bits = key_map.piece_bits;
#pragma unroll 1
    for (int cell = offset >> shift; cell <= (end - 1) >> shift;) {
        // The bits of this cell and of the later cells in its word. If all are 0, go on to the next word.
        const uint32 ahead = key_map.any_shown[(piece * piece_bits + (cell & (piece_bits - 1))) >> 5] >> (cell & 31);
        if (ahead & 1) return max(offset, (cell << shift) / TILE * TILE);
        cell += ahead ? 1 : 32 - (cell & 31);
    }
    return end;
#else
    return offset;
#endif
}

// Whether the mask array shows the whole tile at `offset` of a piece to all rows. The tile must be in the block's view.
template <int TILE>
__device__ __forceinline__ bool is_shown_whole(int piece, int offset) {
#ifdef SELECTS
    const int shift = key_map.shift;
    const int piece_bits = key_map.piece_bits;
    const int last_cell = (offset + TILE - 1) >> shift;
#pragma unroll 1
    for (int cell = offset >> shift; cell <= last_cell; cell = (cell | 31) + 1) {  // one word at a time
        const uint32 hidden = ~key_map.all_shown[(piece * piece_bits + (cell & (piece_bits - 1))) >> 5] >> (cell & 31);
        if (hidden << (31 - min(last_cell - cell, 31))) return false;  // the shift drops the cells after the tile
    }
#endif
    return true;
}

// Compute the view of a block of `rows` rows: the keys that all of them see (`inner`), and a range that holds the keys
// that any of them sees (`outer`). Rows past the end of the launch are ignored. The result is in shared memory.
// Also sets `first_bound`, `block_key_head` and `key_map`. All THREADS threads must call. Ends with a barrier.
template <int THREADS>
__device__ const BlockView& view_of_rows(const Call& call, const Place& block, int rows) {
    __shared__ BlockView views[THREADS / 32];
    constexpr int64 FAR = 1ll << 62;  // beyond any token

    // Where the bounds of the block's head begin in `row_low` and `row_high`.
    const int64 bounds_index = block.batch * call.bound_steps.batch + block.head * call.bound_steps.head;

    // Join the rows of each thread, then the lanes of each warp, then the warps.
    BlockView view = {{-FAR, FAR}, {FAR, -FAR}};  // of no rows: joining it changes nothing
    for (int64 row = block.row + threadIdx.x; row < min64(block.row + rows, call.query_tokens); row += THREADS) {
        Interval seen = visible_keys(call, row, bounds_index);
        view = join_views(view, {seen, seen});
    }
    for (int offset = 16; offset; offset >>= 1) {
        BlockView other = {
            {__shfl_xor_sync(~0u, view.inner.low, offset), __shfl_xor_sync(~0u, view.inner.high, offset)},
            {__shfl_xor_sync(~0u, view.outer.low, offset), __shfl_xor_sync(~0u, view.outer.high, offset)}};
        view = join_views(view, other);
    }
    if (threadIdx.x % 32 == 0) views[threadIdx.x / 32] = view;
    __syncthreads();
    if (threadIdx.x == 0) {
        first_bound = bounds_index;
        block_key_head = uint32(block.head) / uint32(call.heads_per_key);
        for (int warp = 1; warp < THREADS / 32; ++warp) views[0] = join_views(views[0], views[warp]);
#ifdef HIDES  // any score may be -inf, so no key is certain to be seen
        views[0].inner = {FAR, -FAR};
#endif
        if (call.parts > 1) {  // the block sees only its own part of the keys
            Interval& outer = views[0].outer;
            int64 begin = call.pieces[0].start + block.part * call.part_keys;
            outer = {max64(outer.low, begin), min64(outer.high, begin + call.part_keys)};
        }
    }
    __syncthreads();
#ifdef SELECTS
    map_keys<THREADS>(call, block, rows, views[0].outer);
#endif
    return views[0];
}

// An iterator over the tiles of TILE keys that a block of rows sees, in order.
// Tiles begin at multiples of TILE from the start of their piece.
template <int TILE>
struct Walk {
    // A part limits only the walk, not the mask: both neighbours would add all of a tile in which a part ends.
    static_assert(PART_UNIT % TILE == 0, "parts of the keys are whole tiles");

    int piece;
    int offset;  // where the current tile begins in the piece
    int end;     // where the block's view ends in the piece

    // Go to the first visible tile of this piece, or else of a later one.
    __device__ void seek_piece(const Call& call, const BlockView& view) {
        for (; piece < call.piece_count; ++piece) {
            const Piece& keys = call.pieces[piece];
            offset = int(min64(max64(view.outer.low - keys.start, 0), keys.tokens)) / TILE * TILE;
            end = int(max64(min64(view.outer.high - keys.start, keys.tokens), 0));
            offset = next_shown_tile<TILE>(piece, offset, end);
            if (offset < end) return;
        }
    }

    __device__ Walk(const Call& call, const BlockView& view) : piece(0), offset(0), end(0) { seek_piece(call, view); }

    // Whether there is a current tile.
    __device__ bool more(const Call& call) const { return piece < call.piece_count; }

    __device__ void step(const Call& call, const BlockView& view) {
        offset = next_shown_tile<TILE>(piece, offset + TILE, end);
        if (offset >= end) {
            ++piece;
            seek_piece(call, view);
        }
    }

    // The number of keys in the current tile. The last tile of a piece may have fewer than TILE.
    __device__ int count(const Call& call) const { return min(int(call.pieces[piece].tokens) - offset, TILE); }

    // The token of the tile's first key.
    __device__ int64 token(const Call& call) const { return call.pieces[piece].start + offset; }

    // Whether the tile has TILE keys, and every row sees all of them.
    __device__ bool full(const Call& call, const BlockView& view) const {
        int64 first = token(call);
        bool is_full = first >= view.inner.low && first + TILE <= view.inner.high && count(call) == TILE;
#ifdef SELECTS
        is_full = is_full && is_shown_whole<TILE>(piece, offset);
#endif
        return is_full;
    }

    // From a full tile, go to the last of the consecutive full tiles in its piece.
    // Return their number, including the first. A mask array may hide any of them, so with one the walk stays.
    __device__ int skip_full(const Call& call, const BlockView& view) {
#ifdef SELECTS
        return 1;
#else
        const int tiles = max(int(min64(view.inner.high - call.pieces[piece].start, end) - offset) / TILE, 1);
        offset += (tiles - 1) * TILE;
        return tiles;
#endif
    }
};

// The work of thread block `index`, for blocks of ROWS rows.
//
// Blocks are ordered in sections of a few heads, about SECTION_BLOCKS blocks each, so that blocks which run together
// find each other's keys in the L2 cache. A section starts with the rows that have the most work under a causal mask:
// the last queries, or with TRANSPOSED the first keys. For the same reason, the section with fewer heads runs first.
constexpr uint32 SECTION_BLOCKS = 512;
template <int ROWS>
__device__ __forceinline__ Place place_of(const Call& call, uint32 index = blockIdx.x) {
    const uint32 all_heads = call.batches * call.heads;
    const uint32 row_blocks = (call.query_tokens + ROWS - 1) / ROWS;  // of each head
    const uint32 part = index / (all_heads * row_blocks);
    const uint32 from_end = all_heads * row_blocks - 1 - index % (all_heads * row_blocks);

    const uint32 max_section_heads = (SECTION_BLOCKS + row_blocks - 1) / row_blocks;
    const uint32 first_head = from_end / (max_section_heads * row_blocks) * max_section_heads;
    const uint32 section_heads = min(max_section_heads, all_heads - first_head);
    const uint32 in_section = from_end - first_head * row_blocks;
    const uint32 head = first_head + in_section % section_heads;  // counted over all batch entries
    const uint32 row_block = TRANSPOSED ? row_blocks - 1 - in_section / section_heads : in_section / section_heads;
    return {int(head / call.heads), int(head % call.heads), int64(row_block) * ROWS, int(part)};
}

// `element_of` for the arrays of a state. Each part of the keys has its own state.
__device__ __forceinline__ int64 state_element_of(const Call& call, const Strides& strides, Place place, int64 row) {
    place.batch += place.part * call.batches;
    return element_of(strides, place, row);
}

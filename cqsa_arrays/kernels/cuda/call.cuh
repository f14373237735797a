// What one launch computes: the contract of every CUDA kernel of this folder.
//
// For each of batch x heads and each of `query_tokens` rows, the softmax statistics over the keys of `pieces` that the
// row sees, merged into the row's state or finished:
//
//   score  s_j = scale * q . k_j, or what score.cuh makes of it    for keys  low(row) <= j < high(row)
//   state  l = sum exp(s_j - m),  acc = sum exp(s_j - m) v_j,  m such that l is near 1   natural logarithm, acc row-major
//   output acc / l,  lse = m + log(l)               a row that saw no key: output 0, lse -inf
//
//           pieces[0]        pieces[1]       keys, piece by piece, in tiles of BLOCK_KEYS
//   rows  +---+---+---+    +---+---+--
//   of a  |   |   |   |    |   |   |         a block of BLOCK_ROWS rows walks the tiles from left to right;
//   block +---+---+---+    +---+---+--       tiles that none of its rows sees are skipped,
//                                            rows are tested only in tiles that some row sees in part
//
// Every `span_keys` keys are accumulated from zero (in double.cu from what rounding has left of the spans before); the spans
// of a launch are added up from zero, and merged into the state once, so that the error does not grow with the number of
// keys (Blanchard, Higham and Mary, "A class of fast and accurate summation algorithms", 2020). Rows are independent,
// nothing is added atomically: the same call gives the same bits.
//
// Where few rows see many keys, each block has `part_keys` of them, and a state of its own, as if it were another batch
// entry; merge.cu merges the states in the order of the parts (Dao et al., "Flash-Decoding for long-context inference").
//
// This file needs no header of the toolkit: NVRTC compiles it as it is.
#pragma once

typedef long long int64;
typedef unsigned int uint32;

constexpr int MAX_PIECES = 64, CONSTANTS = 32;
constexpr double LN2 = 0.693147180559945309417, LOG2E = 1.44269504088896340736;

// `tokens` keys and values (fewer than 2^30), the first being token `start`; addresses of batch 0, head 0.
struct Piece {
    const void *keys, *values;
    int64 start, tokens;
};

// Steps in elements from one batch entry, head and token to the next; vectors are contiguous.
struct Strides {
    int64 batch, head, token;
};

// Where the bounds of a head and its rows are, in `row_low` and `row_high`. A step is 0 along an axis that shares them.
// Grouped heads make `key_heads` entries of a launch of each batch entry. With `row` 0, the bounds count from a row's token.
struct BoundSteps {
    int64 batch, key_head, head, row;
    int64 key_heads;
};

enum ElementKind { FLOAT16, BFLOAT16, FLOAT32, FLOAT64 };

struct Call {
    Piece pieces[MAX_PIECES];
    const void *queries;
    void *acc, *m, *l;                 // the state; null where no state goes in or out
    void *out, *lse;                   // null unless the rows are finished by this call; lse may be null
    const int64 *row_low, *row_high;   // the keys that each row sees; null: the diagonals below
    BoundSteps bound_steps;
    Strides query_strides, key_strides, value_strides, acc_strides, out_strides;
    Strides stat_strides, lse_strides; // of m and l, and of lse
    int64 query_start, query_tokens;   // the first row is token `query_start`; fewer than 2^31 rows
    int64 low_diagonal, high_diagonal; // row r sees  r + low_diagonal <= j <= r + high_diagonal
    int64 span_keys;                   // a multiple of every BLOCK_KEYS, below 2^30
    double scale;
    int piece_count, batches, heads, head_dim, value_dim;
    int fresh;                         // 1: no row has seen a key; the state is not read
    int out_kind;                      // ElementKind of out
    int aligned;                       // 1: every query, key and value vector is whole 16-byte words on their borders
    int parts;                         // of the keys, a multiple of every BLOCK_KEYS long, or 1
    int tokens;                        // rows of several heads may follow each other: row r is token  r % tokens
    int64 part_keys;
    int64 merged;                      // merge.cu: so many states of `partial` are merged
    const void *partial;
    // What score.cuh reads, in the arithmetic of the kernel, float or double: numbers of each head, a factor for each
    // coordinate of a difference, tables of `table_length` entries for tokens, and constants.
    const void *numbers, *factors, *tables;
    Strides number_strides;
    int64 table_length;
    int64 bias_first, bias_last;       // a bias by distance has a table for the keys  token + bias_first  to  + bias_last
    // A number for each pair, with a contiguous vector of `pair_keys` for all keys of a row.
    const void *pairs;
    Strides pair_strides;
    int64 pair_keys;
    // With SELECTS, a row sees only those keys of its interval whose byte is not 0. Each row has `mask_keys` bytes, from
    // token `mask_start` on; the last one also stands for all later keys.
    const unsigned char *mask;
    Strides mask_strides;
    int64 mask_start, mask_keys;
    double constants[CONSTANTS];
    int64 pair_step, mask_step;        // with TRANSPOSED: the elements from one key of `pairs` and `mask` to the next
    // The first slice of long vectors stores the scores of the first `kept_tiles` tiles of `kept_blocks` blocks, and the others
    // load them (tiled/block.cuh). So that these fit, a launch may have only the blocks from `first_block` on.
    void *kept_scores;
    int first_block, kept_blocks, kept_tiles, loads_scores;
};

// The rows of some kernels of tiled/ are keys. They read bias and mask arrays across the contiguous vectors.
#ifndef TRANSPOSED
#define TRANSPOSED 0
#endif
template <typename Index>
__device__ __forceinline__ auto strided(Index key, int64 step) {
    if constexpr (TRANSPOSED) return key * step;
    else return key;
}

// The keys  low <= j < high.
struct Interval {
    int64 low, high;
};

// Where the bounds of the block's head begin. `view_of_rows` sets it; a register would be taken from the main loops.
__shared__ int64 first_bound;

// The keys that a row sees, in the head whose bounds begin at `first`.
__device__ __forceinline__ Interval visible_keys(const Call& call, int64 row, const int64& first = first_bound) {
    if (call.tokens < call.query_tokens) row = uint32(row) % uint32(call.tokens);  // 64 bits would call a function
    const int64 token = call.query_start + row;
    if (!call.row_low) return {token + call.low_diagonal, token + call.high_diagonal + 1};
    const int64 at = first + (call.bound_steps.row ? row : 0), origin = call.bound_steps.row ? 0 : token;
    return {origin + call.row_low[at], origin + call.row_high[at]};
}

// What the rows of a block see: every row sees [inner.low, inner.high), no row sees a key outside [outer.low, outer.high).
struct BlockView {
    Interval inner, outer;
};

__device__ __forceinline__ int64 least(int64 a, int64 b) { return a < b ? a : b; }
__device__ __forceinline__ int64 most(int64 a, int64 b) { return a > b ? a : b; }

// The keys that a row sees, counted from the first of a tile.
struct Seen {
    int low, high;

    __device__ __forceinline__ bool has(int key) const { return key >= low && key < high; }
};

// The tile has `width` keys from the token `first` on, of which `count` exist. The last row stands in for those behind it.
__device__ __forceinline__ Seen seen_in_tile(const Call& call, int64 row, int64 first, int count, int width) {
    const Interval keys = visible_keys(call, least(row, call.query_tokens - 1));
    return {int(most(0, least(keys.low - first, width))), int(most(0, least(keys.high - first, count)))};
}

__device__ __forceinline__ BlockView joined(const BlockView& a, const BlockView& b) {
    return {{most(a.inner.low, b.inner.low), least(a.inner.high, b.inner.high)},
            {least(a.outer.low, b.outer.low), most(a.outer.high, b.outer.high)}};
}

// Which block of rows of which head this thread block has, and which part of the keys.
struct Place {
    int batch, head;
    int64 row;
    int part;
};

__device__ __forceinline__ int64 element_of(const Strides& strides, const Place& place, int64 row) {
    return place.batch * strides.batch + place.head * strides.head + row * strides.token;
}

#ifdef SELECTS
// A bit for each cell of keys: whether the mask shows one of them to a row of the block. It is written before the first
// walk and only read afterwards, so all threads skip the same tiles, and agree on that without a barrier.
// Cell c of a piece begins at its key  c << shift, and has bit  c % share  of the piece's share of the map. Cells grow
// until those in the block's view fit.
constexpr int MAP_CELLS = 2048, MIN_CELL_SHIFT = 4;
struct KeyMap {
    uint32 words[MAP_CELLS / 32];
    int shift, share;
};
__shared__ KeyMap key_map;

// Whether one of `rows` x `columns` bytes is not 0. Eight rows are in flight at once; a dense mask costs only these.
template <typename Word>
__device__ __forceinline__ bool any_shown(const unsigned char* bytes, int64 stride, int rows, int columns) {
    Word shown = 0;
#pragma unroll 1
    for (int row = 0; row < rows && !shown; row += 8)
#pragma unroll 1
        for (int column = 0; column < columns && !shown; column += sizeof(Word))
#pragma unroll
            for (int i = 0; i < 8; ++i) shown |= *reinterpret_cast<const Word*>(bytes + min(row + i, rows - 1) * stride + column);
    return shown;
}

// Fill `key_map` for the keys `seen`, a cell by each thread. All THREADS threads take part; a barrier.
template <int THREADS>
__device__ __forceinline__ void map_keys(const Call& call, const Place& block, int rows, const Interval seen) {
    const unsigned char* mask = call.mask + element_of(call.mask_strides, block, block.row);
    const int64 stride = call.mask_strides.token;
    rows = stride ? int(least(rows, call.query_tokens - block.row)) : 1;
    auto inside = [&](int piece, int64 key) { return most(0, least(key - call.pieces[piece].start, call.pieces[piece].tokens)); };
    int shift = MIN_CELL_SHIFT, share = MAP_CELLS;
    while (share * call.piece_count > MAP_CELLS) share /= 2;
    for (int piece = 0; piece < call.piece_count; ++piece)
        while (((inside(piece, seen.high) - 1) >> shift) - (inside(piece, seen.low) >> shift) >= share) ++shift;
    static_assert(MAP_CELLS / MAX_PIECES % 32 == 0, "a warp stays together, in one piece");
#pragma unroll 1
    for (int bit = threadIdx.x; bit < share * call.piece_count; bit += THREADS) {
        const int piece = bit / share;
        const int64 low = inside(piece, seen.low), first = low >> shift, cell = first + ((bit - first) & (share - 1));
        const int64 begin = most(cell << shift, low), end = least((cell + 1) << shift, inside(piece, seen.high));
        bool shown = false;
        if (begin < end) {
            const int64 column = least(call.pieces[piece].start + begin - call.mask_start, call.mask_keys - 1);
            const int columns = int(least(end - begin, call.mask_keys - column));
            const unsigned char* bytes = mask + strided(column, call.mask_step);
            const bool across = TRANSPOSED && call.mask_step != 1;
            const int64 pitch = across ? call.mask_step : stride;
            const int vectors = across ? columns : rows, length = across ? rows : columns;
            const bool whole_words = ((reinterpret_cast<int64>(bytes) | pitch | length) & 7) == 0;
            shown = whole_words ? any_shown<int64>(bytes, pitch, vectors, length) : any_shown<unsigned char>(bytes, pitch, vectors, length);
        }
        const uint32 word = __ballot_sync(~0u, shown);
        if (bit % 32 == 0) key_map.words[bit / 32] = word;
    }
    if (threadIdx.x == 0) key_map.shift = shift, key_map.share = share;
    __syncthreads();
}
#endif

// Where the first tile of a piece from `offset` on begins that the mask does not hide; from `end` on if there is none.
template <int TILE>
__device__ __forceinline__ int next_tile(int piece, int offset, int end) {
#ifdef SELECTS
    const int shift = key_map.shift, share = key_map.share;
#pragma unroll 1
    for (int cell = offset >> shift; cell <= (end - 1) >> shift;) {
        const uint32 ahead = key_map.words[(piece * share + (cell & (share - 1))) >> 5] >> (cell & 31);
        if (ahead & 1) return max(offset, (cell << shift) / TILE * TILE);
        cell += ahead ? 1 : 32 - (cell & 31);
    }
    return end;
#else
    return offset;
#endif
}

// The view of the ROWS rows of a block that exist, in shared memory. All THREADS threads take part; a barrier.
template <int THREADS>
__device__ const BlockView& view_of_rows(const Call& call, const Place& block, int rows) {
    __shared__ BlockView views[THREADS / 32];
    constexpr int64 FAR = 1ll << 62;
    const BoundSteps& steps = call.bound_steps;
    int64 first = block.head * steps.head;
    if (steps.batch | steps.key_head) {
        const uint32 batch = block.batch, key_heads = steps.key_heads;
        first += batch / key_heads * steps.batch + batch % key_heads * steps.key_head;
    }
    BlockView view = {{-FAR, FAR}, {FAR, -FAR}};
    for (int64 row = block.row + threadIdx.x; row < least(block.row + rows, call.query_tokens); row += THREADS) {
        Interval seen = visible_keys(call, row, first);
        view = joined(view, {seen, seen});
    }
    for (int offset = 16; offset; offset >>= 1) {
        BlockView other = {{__shfl_xor_sync(~0u, view.inner.low, offset), __shfl_xor_sync(~0u, view.inner.high, offset)},
                           {__shfl_xor_sync(~0u, view.outer.low, offset), __shfl_xor_sync(~0u, view.outer.high, offset)}};
        view = joined(view, other);
    }
    if (threadIdx.x % 32 == 0) views[threadIdx.x / 32] = view;
    __syncthreads();
    if (threadIdx.x == 0) {
        first_bound = first;
        for (int warp = 1; warp < THREADS / 32; ++warp) views[0] = joined(views[0], views[warp]);
#ifdef HIDES  // a score may be -inf, so that no row certainly sees a key
        views[0].inner = {FAR, -FAR};
#endif
        if (call.parts > 1) {
            Interval& outer = views[0].outer;
            int64 begin = call.pieces[0].start + block.part * call.part_keys;
            outer = {most(outer.low, begin), least(outer.high, begin + call.part_keys)};
        }
    }
    __syncthreads();
#ifdef SELECTS
    map_keys<THREADS>(call, block, rows, views[0].outer);
#endif
    return views[0];
}

// The tiles of TILE keys that a block of rows sees, in order. Tiles begin at multiples of TILE from their piece's start.
template <int TILE>
struct Walk {
    int piece, offset, end;  // of the current tile and of what is seen, in tokens of the piece

    __device__ void enter(const Call& call, const BlockView& view) {
        for (; piece < call.piece_count; ++piece) {
            const Piece& p = call.pieces[piece];
            offset = int(least(most(view.outer.low - p.start, 0), p.tokens)) / TILE * TILE;
            end = int(most(least(view.outer.high - p.start, p.tokens), 0));
            offset = next_tile<TILE>(piece, offset, end);
            if (offset < end) return;
        }
    }
    __device__ Walk(const Call& call, const BlockView& view) : piece(0), offset(0), end(0) { enter(call, view); }
    __device__ bool more(const Call& call) const { return piece < call.piece_count; }
    __device__ void step(const Call& call, const BlockView& view) {
        offset = next_tile<TILE>(piece, offset + TILE, end);
        if (offset >= end) ++piece, enter(call, view);
    }
    // Keys of the current tile that exist in the piece.
    __device__ int count(const Call& call) const { return min(int(call.pieces[piece].tokens) - offset, TILE); }
    // The token of the tile's first key.
    __device__ int64 token(const Call& call) const { return call.pieces[piece].start + offset; }
    // Whether every row sees every key of the tile, and all of its keys exist.
    __device__ bool full(const Call& call, const BlockView& view) const {
        int64 first = token(call);
        return first >= view.inner.low && first + TILE <= view.inner.high && count(call) == TILE;
    }
    // Go from a full tile to the last one of those that follow it in its piece. Return how many they are together.
    __device__ int skip_full(const Call& call, const BlockView& view) {
        const int tiles = max(int(least(view.inner.high - call.pieces[piece].start, end) - offset) / TILE, 1);
        offset += (tiles - 1) * TILE;
        return tiles;
    }
};

// Blocks run in sections of a few heads, so that those which run together find each other's keys in the L2 cache. A section
// has its last rows first, for under a causal mask they see most keys; the short section comes first for the same reason.
constexpr uint32 SECTION_BLOCKS = 512;
template <int ROWS>
__device__ __forceinline__ Place place_of(const Call& call, uint32 index = blockIdx.x) {
    uint32 pairs = call.batches * call.heads, blocks = (call.query_tokens + ROWS - 1) / ROWS;
    const uint32 part = index / (pairs * blocks), from_end = pairs * blocks - 1 - index % (pairs * blocks);
    const uint32 usual = (SECTION_BLOCKS + blocks - 1) / blocks, first = from_end / (usual * blocks) * usual;
    const uint32 heads = min(usual, pairs - first), inside = from_end - first * blocks, pair = first + inside % heads;
    return {int(pair / call.heads), int(pair % call.heads), int64(inside / heads) * ROWS, int(part)};
}

// `element_of` in a state, of which each part of the keys has its own.
__device__ __forceinline__ int64 state_element_of(const Call& call, const Strides& strides, Place place, int64 row) {
    place.batch += place.part * call.batches;
    return element_of(strides, place, row);
}

// Fills a tile of a mask with one byte for each pair. The other kernels read it as they read a boolean array.
//
// A pair is shown if it lies in the mask's intervals, and CONDITION holds. That is an expression of `at`, a Pair, in
// 64-bit integers, which mask_code.py generates. Its operations round as NumPy's do.
//
// If CONDITION does not depend on the query, a group of rows shares one row of bytes. The first and the last edge of
// its intervals may still move from row to row, as under a causal mask. The bytes then show what any of the rows sees,
// and the bounds of each row hide the rest. scoring/masking/edges.py describes edges, segments and groups.
//
// The first threads each write the bytes of THREAD_KEYS keys. Each of the others writes the bounds of one row.
// Defines: CONDITION, WARPS.

typedef long long int64;
typedef unsigned long long uint64;
typedef unsigned int uint32;

constexpr int THREAD_KEYS = 16;
constexpr int MAX_ARRAYS = 8;
constexpr int64 FAR = 1ll << 62;  // beyond any token

// The argument of a launch. `FILL` in mask_filler.py has the same fields in the same order.
struct Fill {
    uint4* shown;               // (batches, heads, groups, keys), with keys padded to a multiple of THREAD_KEYS
    int64* bounds;              // (2, edge_batches, edge_heads, rows): `row_low` and `row_high` of call.cuh
    int* mask_rows;             // the group of each row; null if each row is a group
    const int64* group_starts;  // the first token of each group, and the one after the last; null likewise
    const int64* edges;         // of the intervals, for (edge_batches, edge_heads) masks
    const int64* operands;      // the constants and records that CONDITION refers to by index
    const unsigned char* arrays[MAX_ARRAYS];
    int64 first_row, first_key;
    uint32 rows, keys, groups;
    uint32 batches, heads;
    uint32 edge_batches, edge_heads;  // 1, or as many as the tile has
    uint32 padding;
};

// The first index in `low <= i < high` for which `is_after(i)` holds, or `high`. It must hold for all later ones too.
template <typename IsAfter>
__device__ __forceinline__ int first_after(int low, int high, IsAfter is_after) {
#pragma unroll 1
    while (low < high) {
        const int middle = (low + high) >> 1;
        if (is_after(middle)) high = middle;
        else low = middle + 1;
    }
    return low;
}

// The edges that the rows from `first_row` to `last_row` share in mask number `mask`. They must be in one segment.
struct RowEdges {
    const int64* edges;
    int count;
    int64 first_row, last_row;

    __device__ __forceinline__ RowEdges(const int64* words, int64 mask, int64 first_row, int64 last_row)
        : first_row(first_row), last_row(last_row) {
        const int64* list = words + words[mask];
        const int segments = int(list[0]);
        const int64* starts = list + 1;
        const int segment = first_after(1, segments, [&](int i) { return starts[i] > first_row; }) - 1;
        const int64* first_edge = starts + segments + segment;
        edges = list + first_edge[0];
        count = int(first_edge[1] - first_edge[0]);
    }

    // The key of edge i: the last edge at the last row, and the others at the first. FAR after the last edge.
    __device__ __forceinline__ int64 key(int i) const {
        if (i >= count) return FAR;
        const int64 row = i == count - 1 ? last_row : first_row;
        return (edges[i] >> 1) + (edges[i] & 1 ? row : 0);
    }

    // The number of edges at or before a key. It is odd if the key is visible.
    __device__ __forceinline__ int up_to(int64 token) const {
        return first_after(0, count, [&](int i) { return key(i) > token; });
    }
};

__device__ __forceinline__ int64 add(int64 a, int64 b) { return a + b; }
__device__ __forceinline__ int64 subtract(int64 a, int64 b) { return a - b; }
__device__ __forceinline__ int64 multiply(int64 a, int64 b) { return a * b; }
__device__ __forceinline__ int64 negative(int64 a) { return -a; }
__device__ __forceinline__ int64 absolute(int64 a) { return a < 0 ? -a : a; }
__device__ __forceinline__ int64 minimum(int64 a, int64 b) { return a < b ? a : b; }
__device__ __forceinline__ int64 maximum(int64 a, int64 b) { return a > b ? a : b; }
__device__ __forceinline__ int64 less(int64 a, int64 b) { return a < b; }
__device__ __forceinline__ int64 equal(int64 a, int64 b) { return a == b; }
__device__ __forceinline__ int64 logical_and(int64 a, int64 b) { return a && b; }
__device__ __forceinline__ int64 logical_or(int64 a, int64 b) { return a || b; }
__device__ __forceinline__ int64 logical_not(int64 a) { return !a; }
__device__ __forceinline__ int64 where(int64 condition, int64 a, int64 b) { return condition ? a : b; }
// Divisors are positive. C++ rounds quotients towards 0, and NumPy downwards.
__device__ __forceinline__ int64 floor_divide(int64 a, int64 b) { return a / b - (a % b < 0); }
__device__ __forceinline__ int64 remainder_of(int64 a, int64 b) { return a % b + (a % b < 0 ? b : 0); }
// Exponents are not negative. The arithmetic is unsigned, because the last square may overflow; it is never used.
__device__ __forceinline__ int64 power(int64 a, int64 exponent) {
    uint64 result = 1;
    for (uint64 factor = a; exponent > 0; exponent >>= 1, factor *= factor)
        if (exponent & 1) result *= factor;
    return int64(result);
}

// The pair for which CONDITION is evaluated. The argument `n` of a method is an index in `operands`, and so is the
// place of the data that a record refers to.
struct Pair {
    const Fill& fill;
    int64 batch, head, query, key;

    __device__ __forceinline__ int64 constant(int n) const { return fill.operands[n]; }

    // The record of a table has the place of a range of its entries, and the first and the last index of that range.
    __device__ __forceinline__ int64 entry(int n, int64 index) const {
        const int64* record = fill.operands + n;
        const int64 clamped = minimum(maximum(index, record[1]), record[2]);
        return int64(reinterpret_cast<const double*>(fill.operands + record[0])[clamped - record[1]]);
    }

    // The record of a boolean array has the offset that token 0 would have, and the strides of its four axes.
    __device__ __forceinline__ int64 array(int n, int number) const {
        const int64* record = fill.operands + n;
        const int64 offset = record[0] + batch * record[1] + head * record[2] + query * record[3] + key * record[4];
        return fill.arrays[number][offset] != 0;
    }

    // The record of a mask of intervals has the place of its edges, and their first batch entry, first head and
    // number of heads.
    __device__ __forceinline__ int64 within(int n, int64 row, int64 column, int64 entry, int64 of_head) const {
        const int64* record = fill.operands + n;
        const int64 mask = (entry - record[1]) * record[3] + of_head - record[2];
        return RowEdges(fill.operands + record[0], mask, row, row).up_to(column) & 1;
    }
};

// Write word `index` of `shown`, whose rows have `row_words` words.
__device__ __forceinline__ void fill_word(const Fill& fill, uint32 index, uint32 row_words) {
    const uint32 group = index / row_words % fill.groups;
    const uint32 mask = index / row_words / fill.groups;
    const uint32 batch = mask / fill.heads;
    const uint32 head = mask % fill.heads;
    const uint32 first_column = index % row_words * THREAD_KEYS;
    const int columns = min(fill.keys - first_column, uint32(THREAD_KEYS));
    const int64 first_key = fill.first_key + first_column;
    const int64 first_row = fill.group_starts ? fill.group_starts[group] : fill.first_row + group;
    const int64 last_row = fill.group_starts ? fill.group_starts[group + 1] - 1 : first_row;

    // A bit for each key in the intervals. Each edge among the keys flips the bits from its own on.
    const uint32 edge_mask = (fill.edge_batches > 1 ? batch : 0) * fill.edge_heads + (fill.edge_heads > 1 ? head : 0);
    const RowEdges edges(fill.edges, edge_mask, first_row, last_row);
    int edge = edges.up_to(first_key);
    uint32 bits = edge & 1 ? ~0u : 0;
#pragma unroll 1
    for (; edges.key(edge) < first_key + columns; ++edge) bits ^= ~0u << int(edges.key(edge) - first_key);
    bits &= (1u << columns) - 1;

    if (bits) {
#pragma unroll 4
        for (int column = 0; column < THREAD_KEYS; ++column) {
            const Pair at = {fill, batch, head, first_row, first_key + min(column, columns - 1)};
            if (!(CONDITION)) bits &= ~(1u << column);
        }
    }
    // The product moves bit i of four to bit 8 i.
    auto bytes = [&](int first) { return (bits >> first & 15) * 0x00204081 & 0x01010101; };
    fill.shown[index] = {bytes(0), bytes(4), bytes(8), bytes(12)};
}

// Write the bounds of row `index`, which counts the rows of all masks of intervals, and the group of that row.
__device__ __forceinline__ void fill_row(const Fill& fill, uint32 index, uint32 all_rows) {
    const int64 token = fill.first_row + index % fill.rows;
    const RowEdges edges(fill.edges, index / fill.rows, token, token);
    fill.bounds[index] = edges.key(0);
    fill.bounds[all_rows + index] = edges.count ? edges.key(edges.count - 1) : -FAR;
    if (fill.mask_rows && index < fill.rows)
        fill.mask_rows[index] = first_after(1, fill.groups, [&](int i) { return fill.group_starts[i] > token; }) - 1;
}

extern "C" __global__ void __launch_bounds__(32 * WARPS) attend(const __grid_constant__ Fill fill) {
    const uint32 index = blockIdx.x * (32 * WARPS) + threadIdx.x;
    const uint32 row_words = (fill.keys + THREAD_KEYS - 1) / THREAD_KEYS;
    const uint32 words = fill.batches * fill.heads * fill.groups * row_words;
    const uint32 all_rows = fill.edge_batches * fill.edge_heads * fill.rows;
    if (index < words) fill_word(fill, index, row_words);
    else if (index - words < all_rows) fill_row(fill, index - words, all_rows);
}

// Linear attention within a chunk. A thread block has one run (segments.py) of one head, and VALUE_DIM of its values.
//
// It walks the keys in tiles, with the sum S of outer(phi(k), v) over all earlier keys in registers:
//
//   out = decayed phi(Q) S + decayed lower triangle of (phi(Q) phi(K)') V       S = decayed S + phi(K)' decayed V
//
// S begins as the prefix of the chunk. Rows that all see the same keys come after the last tile, and need only S. Without
// `out`, the block stores S instead: that is the first pass.
//
// S and out are transposed, so a warp owns 16 values, and its part of S is the left factor of the next product as it lies in
// the registers. With NORMALIZE one more warp has a column of ones. Longer keys than HEAD_DIM are walked once for each
// slice, and `out` has the sums meanwhile. chunks_mma.cuh (with TENSOR) or chunks_fma.cuh multiplies. At most three barriers per tile.
//
// Source: Hua et al., "Transformer quality in linear time" (2022), and Sun et al., "Retentive network" (2023).
#include "pack.cuh"

enum Feature { ELU, RELU, IDENTITY };
constexpr int TILE = 32, THREADS = 32 * WARPS, OWNERS = VALUE_DIM / 16 + NORMALIZE;

struct Array {
    void* data;
    Strides strides;
};

// Tokens count from the start of the arrays. `sums` is the token of its prefix or of its result, or -1. Without NORMALIZE,
// its first row decays by `gap` more tokens. It is computed for `Arguments::batches` entries, from `batch` on.
struct Run {
    int64 row, rows, key, keys, sums, gap;
    int is_causal, batch;
};

struct Arguments {
    Array q, k, v, sums, out;
    Array weights;  // their sums between slices of the keys' vectors, one for each row and slice of the values
    const Run* runs;
    const double* decays;  // (key heads, variants)
    int batches, heads, heads_per_key, variants, dim, value_dim;
    int aligned, out_kind;
};

#if TENSOR
typedef uint16 Operand;
#else
typedef REAL Operand;
#endif
constexpr int PADDING = 16 / sizeof(Operand);  // eight vectors begin in different banks

struct Shared {
    alignas(16) Operand q[TILE][HEAD_DIM + PADDING], k[TILE][HEAD_DIM + PADDING], v[TILE][16 * OWNERS + PADDING];
    Operand pairs[TILE][TILE + PADDING];
    REAL powers[TILE + 1], losses[TILE + 1];  // of the decay, and one minus that
    REAL pair_units[TILE], factors[TILE];     // of each row
};
static_assert(sizeof(Shared) <= SHARED_BYTES, "the host has counted it");

// A thread has element [n][i] of a warp's 16 x TILE results, as in the fragments of mma.m16n8k16.
typedef REAL Results[TILE / 8][4];
__device__ __forceinline__ int warp_index() { return threadIdx.x / 32; }
__device__ __forceinline__ int row_of(int i) { return threadIdx.x % 32 / 4 + i / 2 * 8; }
__device__ __forceinline__ int column_of(int n, int i) { return 8 * n + threadIdx.x % 4 * 2 + i % 2; }

template <int COUNT, typename Action>
__device__ __forceinline__ void each_element(Action action) {
#pragma unroll
    for (int n = 0; n < COUNT; ++n)
#pragma unroll
        for (int i = 0; i < 4; ++i) action(n, i);
}

#if TENSOR
#include "chunks_mma.cuh"
#else
#include "chunks_fma.cuh"
#endif

__device__ __forceinline__ REAL feature(REAL x) {
    if (FEATURE == ELU) return x > 0 ? x + 1 : TENSOR ? __expf(x) : exp(x);
    return FEATURE == RELU && x < 0 ? 0 : x;
}

// The slots from `low` to `high` of a tile have the vectors from token `first + low` on.
struct Slots {
    int64 first;
    int low, high;
};

// Brings WIDTH coordinates of a tile of vectors to shared memory, through registers. All others become 0.
template <int WIDTH, bool FEATURES>
struct Copy {
    static constexpr int PACKS = WIDTH / PACK, COUNT = (TILE * PACKS + THREADS - 1) / THREADS;
    const void* data;
    int64 stride;
    int dim;
    Pack<ELEMENT> packs[COUNT];

    __device__ __forceinline__ Copy(const Array& array, const Place& place, int first, int dim)
        : data(element_at<ELEMENT>(array.data, element_of(array.strides, place, place.row) + first)), stride(array.strides.token), dim(dim - first) {}

    __device__ __forceinline__ int count_of(const Slots& slots, int pack) const {
        return pack / PACKS < slots.low || pack / PACKS >= slots.high ? 0 : dim - pack % PACKS * PACK;
    }
    __device__ __forceinline__ int64 index_of(const Slots& slots, int pack) const { return (slots.first + pack / PACKS) * stride + pack % PACKS * PACK; }

    // For aligned vectors, before `put`.
    __device__ __forceinline__ void fetch(const Slots& slots) {
#pragma unroll
        for (int n = 0; n < COUNT; ++n) {
            const int pack = threadIdx.x + n * THREADS;
            packs[n] = count_of(slots, pack) > 0 ? Pack<ELEMENT>::read(data, index_of(slots, pack)) : Pack<ELEMENT>{};
        }
    }

    template <int PITCH>
    __device__ __forceinline__ void put(Operand (&to)[TILE][PITCH], const Slots& slots, bool aligned) const {
        if (aligned) {
#pragma unroll
            for (int n = 0; n < COUNT; ++n) {
                const int pack = threadIdx.x + n * THREADS;
                if (pack < TILE * PACKS) convert(to[pack / PACKS] + pack % PACKS * PACK, packs[n], count_of(slots, pack) > 0 ? PACK : 0);
            }
            return;
        }
#pragma unroll 1
        for (int pack = threadIdx.x; pack < TILE * PACKS; pack += THREADS) {
            const int count = count_of(slots, pack);
            const auto given = Pack<ELEMENT>::gather(data, count, [&](int i) { return index_of(slots, pack) + i; });
            convert(to[pack / PACKS] + pack % PACKS * PACK, given, count);
        }
    }

    __device__ __forceinline__ static void convert(Operand* to, const Pack<ELEMENT>& given, int count) {
        constexpr bool CHANGES = FEATURES && FEATURE != IDENTITY;
        REAL numbers[PACK];
#pragma unroll
        for (int i = 0; i < PACK; ++i) numbers[i] = !CHANGES ? given[i] : i < count ? feature(given[i]) : 0;
        if (TENSOR && !CHANGES) given.write(to, 0);
        else Pack<(TENSOR || ELEMENT > BFLOAT16 ? ELEMENT : FLOAT32)>::of(numbers).write(to, 0);
    }
};

__device__ __noinline__ double power_of(double decay, int64 exponent) { return pow(decay, double(exponent)); }

struct Block {
    const Arguments& a;
    Shared& shared;
    const int slices = (a.value_dim + VALUE_DIM - 1) / VALUE_DIM, slice = blockIdx.x % slices;
    const Run& run = a.runs[blockIdx.x / slices / a.heads / a.batches];
    const int head = blockIdx.x / slices % a.heads, batch = run.batch + blockIdx.x / slices / a.heads % a.batches;
    const Place of_rows = {batch, head, run.row}, of_keys = {batch, head / a.heads_per_key, run.key};
    const int variant = head % a.variants, rows = run.rows, keys = run.keys;
    const double decay = a.decays[of_keys.head * a.variants + variant];
    const bool is_causal = run.is_causal, is_owner = warp_index() < OWNERS, has_ones = NORMALIZE && warp_index() == OWNERS - 1;

    __device__ __forceinline__ int key_tiles() const { return (keys + TILE - 1) / TILE; }
    __device__ __forceinline__ int tiles() const { return key_tiles() + (is_causal ? 0 : (rows + TILE - 1) / TILE); }
    __device__ __forceinline__ Slots key_slots(int tile) const { return {tile * TILE, 0, max(0, min(TILE, keys - tile * TILE))}; }
    // A causal row has the slot of its last key.
    __device__ __forceinline__ Slots row_slots(int tile) const {
        const int first = tile * TILE + (is_causal ? rows - keys : -key_tiles() * TILE);
        return {first, max(0, -first), min(TILE, rows - first)};
    }

    // The value of this thread's elements `i`; `value_dim` for the ones, and -1 if there is none.
    __device__ __forceinline__ int value_of(int i) const {
        const int value = slice * VALUE_DIM + 16 * warp_index() + row_of(i);
        return has_ones ? (row_of(i) ? -1 : a.value_dim) : is_owner && value < a.value_dim ? value : -1;
    }

    // Call `action(own, stored)` for each element of S that exists. Its coordinates begin at `first`.
    template <typename Action>
    __device__ __forceinline__ void each_stored(Sum& sum, int first, Action action) const {
        const int64 width = a.value_dim + NORMALIZE;
        REAL* stored = static_cast<REAL*>(a.sums.data) + element_of(a.sums.strides, of_keys, run.sums) + (int64(variant) * a.dim + first) * width;
        each_element<HEAD_DIM / 8>([&](int n, int i) {
            if (value_of(i) >= 0 && first + Sum::coordinate(n, i) < a.dim) action(sum.elements[n][i], stored[Sum::coordinate(n, i) * width + value_of(i)]);
        });
    }

    __device__ __forceinline__ void walk(int first) const {
        Sum sum = {};
        if (a.out.data && run.sums >= 0) each_stored(sum, first, [](REAL& own, REAL& stored) { own = stored; });
        Copy<HEAD_DIM, true> q(a.q, of_rows, first, a.dim), k(a.k, of_keys, first, a.dim);
        Copy<VALUE_DIM, false> v(a.v, of_keys, slice * VALUE_DIM, a.value_dim);
        auto fetch = [&](int tile) {
            if (a.aligned && tile < tiles()) q.fetch(row_slots(tile)), k.fetch(key_slots(tile)), v.fetch(key_slots(tile));
        };
        if (TENSOR) fetch(0);  // a tile ahead; plain arithmetic has no registers for that
#pragma unroll 1
        for (int tile = 0; tile < tiles(); ++tile) {
            const Slots own = row_slots(tile), seen = key_slots(tile);
            const bool has_rows = own.low < own.high;
            if (!TENSOR) fetch(tile);
            if (has_rows) q.put(shared.q, own, a.aligned);
            if (seen.high) k.put(shared.k, seen, a.aligned), v.put(shared.v, seen, a.aligned);
            __syncthreads();
            if (TENSOR) fetch(tile + 1);
            Results results;
            if (has_rows && is_causal) multiply_pairs(shared);
            if (has_rows && is_owner) sum.apply(results, shared);
            if (seen.high && is_owner) sum.add(shared, seen.high, decay < 1);
            __syncthreads();
            if (has_rows) finish(results, own, first);
        }
        if (!a.out.data && !(has_ones && slice)) each_stored(sum, first, [](REAL& own, REAL& stored) { stored = own; });
    }

    // Add the pairs of the tile to the `results` of S, and store them.
    __device__ __forceinline__ void finish(Results& results, const Slots& slots, int first) const {
        if (is_causal && is_owner) {
            if (decay < 1) each_element<TILE / 8>([&](int n, int i) { results[n][i] *= shared.powers[column_of(n, i) + 1]; });
            add_pairs(results, shared);
        }
        const bool is_last = first + HEAD_DIM >= a.dim, fades = !NORMALIZE && decay < 1 && (run.gap || !is_causal);
        if (a.dim > HEAD_DIM) carry(results, slots, first, is_last);
        if (has_ones && !row_of(0))
            each_element<TILE / 8>([&](int n, int i) {
                if (i < 2) shared.factors[column_of(n, i)] = results[n][i] == 0 ? 0 : 1 / fma(results[n][i], REAL(0), results[n][i]);
            });
        if (fades && threadIdx.x < TILE) shared.factors[threadIdx.x] = power_of(decay, run.gap + (is_causal ? 0 : slots.first + threadIdx.x));
        __syncthreads();
        if (!is_last || has_ones) return;
        each_element<TILE / 8>([&](int n, int i) {
            results[n][i] = fma(results[n][i], REAL(0), results[n][i]);  // an infinity becomes NaN
            if (NORMALIZE || fades) results[n][i] *= shared.factors[column_of(n, i)];
        });
        switch (a.out_kind) {
            case FLOAT16: return store<FLOAT16>(results, slots);
            case BFLOAT16: return store<BFLOAT16>(results, slots);
            case FLOAT32: return store<FLOAT32>(results, slots);
            default: return store<FLOAT64>(results, slots);
        }
    }

    // Call `action(n, i, index)` for the results that exist, with their places in an array whose rows begin at `start`.
    template <typename Action>
    __device__ __forceinline__ void each_result(const Slots& slots, int64 start, int64 stride, Action action) const {
        start += (slots.first + column_of(0, 0)) * stride + (has_ones ? 0 : value_of(0));
        each_element<TILE / 8>([&](int n, int i) {
            if (value_of(i) >= 0 && column_of(n, i) >= slots.low && column_of(n, i) < slots.high) action(n, i, start + (8 * n + i % 2) * stride + i / 2 * 8);
        });
    }

    template <int KIND>
    __device__ __forceinline__ void store(const Results& results, const Slots& slots) const {
        each_result(slots, element_of(a.out.strides, of_rows, of_rows.row), a.out.strides.token, [&](int n, int i, int64 index) {
            store_as<KIND>(a.out.data, index, results[n][i]);
        });
    }

    // Add the results of the earlier slices of the keys' vectors, and keep them for the later ones.
    __device__ __forceinline__ void carry(Results& results, const Slots& slots, int first, bool is_last) const {
        const Array& array = has_ones ? a.weights : a.out;
        const int64 start = element_of(array.strides, of_rows, of_rows.row) + (has_ones ? slice : 0);
        each_result(slots, start, array.strides.token, [&](int n, int i, int64 index) {
            REAL& total = static_cast<REAL*>(array.data)[index];
            if (first) results[n][i] += total;
            if (!is_last) total = results[n][i];
        });
    }
};

extern "C" __global__ void __launch_bounds__(THREADS, BLOCKS) attend(const __grid_constant__ Arguments a) {
    extern __shared__ __align__(16) unsigned char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Block block = {a, shared};
    if (threadIdx.x <= TILE) {
        shared.powers[threadIdx.x] = block.decay < 1 ? power_of(block.decay, threadIdx.x) : 1;
        if (!TENSOR) shared.losses[threadIdx.x] = block.decay < 1 ? -expm1(threadIdx.x * log(block.decay)) : 0;
    }
    const Operand one = !TENSOR ? 1 : ELEMENT == FLOAT16 ? 0x3c00 : 0x3f80;
    for (int i = threadIdx.x; i < NORMALIZE * TILE * 16; i += THREADS) shared.v[i / 16][VALUE_DIM + i % 16] = i % 16 ? 0 : one;
#pragma unroll 1
    for (int first = 0; first < a.dim; first += HEAD_DIM) block.walk(first);
}

// Linear attention within a chunk. A thread block computes one run (segments.py) of one head, for one slice of
// VALUE_DIM coordinates of the values.
//
// It walks the keys in tiles, and keeps in registers the sum S of outer(phi(k), v) over all earlier keys:
//
//   out = decayed phi(Q) S + decayed lower triangle of (phi(Q) phi(K)') V       S = decayed S + phi(K)' decayed V
//
// S begins as the prefix of the chunk. If the run is not causal, all its rows see the same keys. They are then computed
// after the last tile of keys, from S alone. In the first pass `out` is null, and the block stores S instead.
//
// S and out are transposed, so each warp owns 16 coordinates of the values, and its registers of S are already the left
// factor of the next product. With NORMALIZE, one more warp owns a column of ones, which gives the sums of the weights.
//
// If keys are longer than HEAD_DIM, the block walks them once for each slice of their coordinates, and `out` holds the
// partial results in between. The products are in chunks_mma.cuh (with TENSOR) or chunks_fma.cuh. A tile takes at most
// three barriers.
//
// Source: Hua et al., "Transformer quality in linear time" (2022), and Sun et al., "Retentive network" (2023).
#include "pack.cuh"

enum Feature { ELU, RELU, IDENTITY };
constexpr int TILE = 32;  // tokens
constexpr int THREADS = 32 * WARPS;
constexpr int OWNERS = VALUE_DIM / 16 + NORMALIZE;  // the warps that own a part of S

struct Array {
    void* data;
    Strides strides;
};

// Indices count from the start of the arrays.
struct Run {
    int64 row, rows;  // the first query, and the number of queries
    int64 key, keys;  // the first key, and the number of keys
    int64 sums;       // the index in `Arguments::sums` of the prefix, or in the first pass of the result; -1 if none
    int64 gap;        // without NORMALIZE, the first row decays by this many more tokens
    int is_causal;
    int batch;  // the first of the `Arguments::batches` entries for which the run is computed
};

struct Arguments {
    Array q, k, v, sums, out;
    Array weights;  // partial sums of the weights between slices of the keys: one per row and slice of the values
    const Run* runs;
    const double* decays;  // of shape (key heads, variants)
    int batches, heads, heads_per_key, variants, dim, value_dim;
    int aligned, out_kind;
};

#if TENSOR
typedef uint16 Operand;
#else
typedef REAL Operand;
#endif
constexpr int PADDING = 16 / sizeof(Operand);  // makes eight consecutive vectors begin in different banks

struct Shared {
    alignas(16) Operand q[TILE][HEAD_DIM + PADDING];  // phi(Q)
    alignas(16) Operand k[TILE][HEAD_DIM + PADDING];  // phi(K)
    alignas(16) Operand v[TILE][16 * OWNERS + PADDING];
    Operand pairs[TILE][TILE + PADDING];  // the decayed lower triangle of phi(Q) phi(K)'
    REAL powers[TILE + 1];                // decay^n
    REAL losses[TILE + 1];                // 1 - decay^n
    REAL pair_units[TILE];                // for float16: the power of two by which each row of `pairs` was divided
    REAL factors[TILE];                   // the last factor of each row: 1 / its sum of weights, or its remaining decay
};
static_assert(sizeof(Shared) <= SHARED_BYTES, "the host has counted it");

// A thread's part of a warp's 16 x TILE matrix, in the fragments of mma.m16n8k16: element [n][i] is in row `row_of(i)`
// and column `column_of(n, i)`. In the transposed output, rows are coordinates of the values, and columns are queries.
typedef REAL Results[TILE / 8][4];
__device__ __forceinline__ int warp_index() { return threadIdx.x / 32; }
__device__ __forceinline__ int row_of(int i) { return threadIdx.x % 32 / 4 + i / 2 * 8; }
__device__ __forceinline__ int column_of(int n, int i) { return 8 * n + threadIdx.x % 4 * 2 + i % 2; }

// Call `action(n, i)` for each element of COUNT fragments.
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

// The feature map phi.
__device__ __forceinline__ REAL feature(REAL x) {
    if (FEATURE == ELU) return x > 0 ? x + 1 : (TENSOR ? __expf(x) : exp(x));
    return FEATURE == RELU && x < 0 ? 0 : x;
}

// The tokens in a tile: slot s holds token `first + s` of the run, for low <= s < high. The other slots are empty.
struct Slots {
    int64 first;
    int low, high;
};

// Copies WIDTH coordinates of a tile's vectors to shared memory, through registers. With FEATURES, it applies phi.
// Empty slots, and coordinates past the end of a vector, become 0. The threads take the packs of a tile round-robin.
template <int WIDTH, bool FEATURES>
struct Copy {
    static constexpr int PACKS = WIDTH / PACK;                            // per vector
    static constexpr int COUNT = (TILE * PACKS + THREADS - 1) / THREADS;  // packs per thread
    const void* data;
    int64 stride;
    int dim;
    Pack<ELEMENT> packs[COUNT];

    // The vectors have `dim` coordinates, and the copies begin at coordinate `first`.
    __device__ __forceinline__ Copy(const Array& array, const Place& place, int first, int dim)
        : data(element_at<ELEMENT>(array.data, element_of(array.strides, place, place.row) + first)),
          stride(array.strides.token),
          dim(dim - first) {}

    // The elements from the start of a pack to the end of its vector. It is 0 or less if the pack does not exist.
    __device__ __forceinline__ int elements_left(const Slots& slots, int pack) const {
        return pack / PACKS < slots.low || pack / PACKS >= slots.high ? 0 : dim - pack % PACKS * PACK;
    }

    // The index in `data` of a pack's first element.
    __device__ __forceinline__ int64 index_of(const Slots& slots, int pack) const {
        return (slots.first + pack / PACKS) * stride + pack % PACKS * PACK;
    }

    // Read a tile into registers. Call this before `put`, if the vectors are aligned.
    __device__ __forceinline__ void fetch(const Slots& slots) {
#pragma unroll
        for (int n = 0; n < COUNT; ++n) {
            const int pack = threadIdx.x + n * THREADS;
            packs[n] =
                elements_left(slots, pack) > 0 ? Pack<ELEMENT>::read(data, index_of(slots, pack)) : Pack<ELEMENT>{};
        }
    }

    // Write a tile to shared memory. Vectors that are not aligned are read here, element by element.
    template <int PITCH>
    __device__ __forceinline__ void put(Operand (&to)[TILE][PITCH], const Slots& slots, bool aligned) const {
        if (aligned) {
#pragma unroll
            for (int n = 0; n < COUNT; ++n) {
                const int pack = threadIdx.x + n * THREADS;
                if (pack < TILE * PACKS) {
                    Operand* destination = to[pack / PACKS] + pack % PACKS * PACK;
                    convert(destination, packs[n], elements_left(slots, pack) > 0 ? PACK : 0);
                }
            }
            return;
        }
#pragma unroll 1
        for (int pack = threadIdx.x; pack < TILE * PACKS; pack += THREADS) {
            const int count = elements_left(slots, pack);
            const auto input = Pack<ELEMENT>::gather(data, count, [&](int i) { return index_of(slots, pack) + i; });
            convert(to[pack / PACKS] + pack % PACKS * PACK, input, count);
        }
    }

    // Store a pack as operands. Only its first `count` elements exist. The others stay 0, whatever phi(0) is.
    __device__ __forceinline__ static void convert(Operand* to, const Pack<ELEMENT>& input, int count) {
        constexpr bool APPLIES_PHI = FEATURES && FEATURE != IDENTITY;
        constexpr int OPERAND_KIND = TENSOR || ELEMENT > BFLOAT16 ? ELEMENT : FLOAT32;
        REAL numbers[PACK];
#pragma unroll
        for (int i = 0; i < PACK; ++i) {
            if (APPLIES_PHI) numbers[i] = i < count ? feature(input[i]) : 0;
            else numbers[i] = input[i];
        }
        if (TENSOR && !APPLIES_PHI) input.write(to, 0);
        else Pack<OPERAND_KIND>::of(numbers).write(to, 0);
    }
};

__device__ __noinline__ double power_of(double decay, int64 exponent) { return pow(decay, double(exponent)); }

// The work of a thread block. Its index counts (run, batch entry, head, slice of the values), the last one fastest.
struct Block {
    const Arguments& args;
    Shared& shared;
    const int value_slices = (args.value_dim + VALUE_DIM - 1) / VALUE_DIM;
    const int value_slice = blockIdx.x % value_slices;
    const Run& run = args.runs[blockIdx.x / value_slices / args.heads / args.batches];
    const int head = blockIdx.x / value_slices % args.heads;
    const int batch = run.batch + blockIdx.x / value_slices / args.heads % args.batches;
    const Place row_place = {batch, head, run.row};
    const Place key_place = {batch, head / args.heads_per_key, run.key};
    const int variant = head % args.variants;
    const int rows = run.rows;
    const int keys = run.keys;
    const double decay = args.decays[key_place.head * args.variants + variant];
    const bool is_causal = run.is_causal;
    const bool owns_sum = warp_index() < OWNERS;                     // this warp owns a part of S
    const bool owns_ones = NORMALIZE && warp_index() == OWNERS - 1;  // that part is the column of ones

    __device__ __forceinline__ int key_tiles() const { return (keys + TILE - 1) / TILE; }
    __device__ __forceinline__ int tiles() const { return key_tiles() + (is_causal ? 0 : (rows + TILE - 1) / TILE); }
    __device__ __forceinline__ Slots key_slots(int tile) const {
        return {tile * TILE, 0, max(0, min(TILE, keys - tile * TILE))};
    }

    // A causal row has the same tile and slot as its last key. Other rows fill the tiles after those of the keys.
    __device__ __forceinline__ Slots row_slots(int tile) const {
        const int first = tile * TILE + (is_causal ? rows - keys : -key_tiles() * TILE);
        return {first, max(0, -first), min(TILE, rows - first)};
    }

    // The coordinate of the values to which this thread's elements `i` belong, or -1 if there is none. The column of
    // ones has the coordinate `value_dim`.
    __device__ __forceinline__ int value_coordinate(int i) const {
        const int coordinate = value_slice * VALUE_DIM + 16 * warp_index() + row_of(i);
        return owns_ones ? (row_of(i) ? -1 : args.value_dim)
                         : (owns_sum && coordinate < args.value_dim ? coordinate : -1);
    }

    // Call `action(in_register, in_memory)` for each of this thread's elements of S that exists, with its counterpart
    // in `args.sums`. The slice of the keys begins at coordinate `first`.
    template <typename Action>
    __device__ __forceinline__ void each_stored(Sum& sum, int first, Action action) const {
        const int64 width = args.value_dim + NORMALIZE;
        REAL* stored = static_cast<REAL*>(args.sums.data) + element_of(args.sums.strides, key_place, run.sums) +
                       (int64(variant) * args.dim + first) * width;
        each_element<HEAD_DIM / 8>([&](int n, int i) {
            if (value_coordinate(i) >= 0 && first + Sum::coordinate(n, i) < args.dim)
                action(sum.elements[n][i], stored[Sum::coordinate(n, i) * width + value_coordinate(i)]);
        });
    }

    // Compute the run for the slice of the queries and keys that begins at `first_coordinate`.
    __device__ __forceinline__ void walk(int first_coordinate) const {
        Sum sum = {};
        if (args.out.data && run.sums >= 0)  // in the last pass, S begins as the prefix, if the run has one
            each_stored(sum, first_coordinate, [](REAL& in_register, REAL& in_memory) { in_register = in_memory; });
        Copy<HEAD_DIM, true> q(args.q, row_place, first_coordinate, args.dim);
        Copy<HEAD_DIM, true> k(args.k, key_place, first_coordinate, args.dim);
        Copy<VALUE_DIM, false> v(args.v, key_place, value_slice * VALUE_DIM, args.value_dim);
        auto fetch = [&](int tile) {
            if (args.aligned && tile < tiles()) {
                q.fetch(row_slots(tile));
                k.fetch(key_slots(tile));
                v.fetch(key_slots(tile));
            }
        };
        if (TENSOR) fetch(0);  // tensor cores fetch one tile ahead; plain arithmetic has no registers for that
#pragma unroll 1
        for (int tile = 0; tile < tiles(); ++tile) {
            const Slots tile_rows = row_slots(tile);
            const Slots tile_keys = key_slots(tile);
            const bool has_rows = tile_rows.low < tile_rows.high;
            if (!TENSOR) fetch(tile);
            if (has_rows) q.put(shared.q, tile_rows, args.aligned);
            if (tile_keys.high != 0) {  // the tile has keys
                k.put(shared.k, tile_keys, args.aligned);
                v.put(shared.v, tile_keys, args.aligned);
            }
            __syncthreads();
            if (TENSOR) fetch(tile + 1);
            Results results;
            if (has_rows && is_causal) multiply_pairs(shared);
            // The rows use S before the tile's keys enter it. `finish` adds these keys from the pairs.
            if (has_rows && owns_sum) sum.multiply_queries(results, shared);
            if (tile_keys.high != 0 && owns_sum) sum.add_keys(shared, tile_keys.high, decay < 1);
            __syncthreads();
            if (has_rows) finish(results, tile_rows, first_coordinate);
        }
        // The first pass stores S. Every slice of the values has the column of ones, but only the first stores it.
        if (!args.out.data && !(owns_ones && value_slice != 0))
            each_stored(sum, first_coordinate, [](REAL& in_register, REAL& in_memory) { in_memory = in_register; });
    }

    // Complete the rows of a tile, whose `results` so far are phi(Q) S. Add the terms of the tile's own keys. In the
    // last slice of the keys, also normalise or decay the rows, and store them. Contains a barrier.
    __device__ __forceinline__ void finish(Results& results, const Slots& slots, int first_coordinate) const {
        if (is_causal && owns_sum) {
            // S is decayed to the key before the tile, from which the row in slot s is s + 1 tokens away.
            if (decay < 1)
                each_element<TILE / 8>([&](int n, int i) { results[n][i] *= shared.powers[column_of(n, i) + 1]; });
            add_pairs(results, shared);
        }
        const bool is_last_slice = first_coordinate + HEAD_DIM >= args.dim;
        // Whether rows lie after their last key, and so decay further. With NORMALIZE, that factor would cancel.
        const bool decays_further = !NORMALIZE && decay < 1 && (run.gap || !is_causal);
        if (args.dim > HEAD_DIM) sum_over_slices(results, slots, first_coordinate, is_last_slice);

        // Set the last factor of each row. The sums of the weights are row 0 of the warp with the ones, in the elements
        // i < 2. fma(x, 0, x) turns an infinity into NaN, and leaves a finite x as it is.
        if (owns_ones && row_of(0) == 0)
            each_element<TILE / 8>([&](int n, int i) {
                const REAL weight_sum = results[n][i];
                if (i < 2)
                    shared.factors[column_of(n, i)] = weight_sum == 0 ? 0 : 1 / fma(weight_sum, REAL(0), weight_sum);
            });
        if (decays_further && threadIdx.x < TILE)
            shared.factors[threadIdx.x] = power_of(decay, run.gap + (is_causal ? 0 : slots.first + threadIdx.x));
        __syncthreads();

        if (!is_last_slice || owns_ones) return;
        each_element<TILE / 8>([&](int n, int i) {
            results[n][i] = fma(results[n][i], REAL(0), results[n][i]);
            if (NORMALIZE || decays_further) results[n][i] *= shared.factors[column_of(n, i)];
        });
        switch (args.out_kind) {
            case FLOAT16: return store<FLOAT16>(results, slots);
            case BFLOAT16: return store<BFLOAT16>(results, slots);
            case FLOAT32: return store<FLOAT32>(results, slots);
            default: return store<FLOAT64>(results, slots);
        }
    }

    // Call `action(n, i, index)` for each of this thread's results that exists. `index` is its position in an array
    // in which the run's first row begins at `start`, and rows are `stride` apart.
    template <typename Action>
    __device__ __forceinline__ void each_result(const Slots& slots, int64 start, int64 stride, Action action) const {
        start += (slots.first + column_of(0, 0)) * stride + (owns_ones ? 0 : value_coordinate(0));
        each_element<TILE / 8>([&](int n, int i) {
            if (value_coordinate(i) >= 0 && column_of(n, i) >= slots.low && column_of(n, i) < slots.high)
                action(n, i, start + (8 * n + i % 2) * stride + i / 2 * 8);
        });
    }

    template <int KIND>
    __device__ __forceinline__ void store(const Results& results, const Slots& slots) const {
        const int64 start = element_of(args.out.strides, row_place, row_place.row);
        each_result(slots, start, args.out.strides.token, [&](int n, int i, int64 index) {
            store_as<KIND>(args.out.data, index, results[n][i]);
        });
    }

    // Add the total of the earlier slices of the keys to `results`, and store the new total for the next slice.
    __device__ __forceinline__ void sum_over_slices(
        Results& results, const Slots& slots, int first, bool is_last_slice) const {
        const Array& array = owns_ones ? args.weights : args.out;
        const int64 start = element_of(array.strides, row_place, row_place.row) + (owns_ones ? value_slice : 0);
        each_result(slots, start, array.strides.token, [&](int n, int i, int64 index) {
            REAL& total = static_cast<REAL*>(array.data)[index];
            if (first != 0) results[n][i] += total;
            if (!is_last_slice) total = results[n][i];
        });
    }
};

extern "C" __global__ void __launch_bounds__(THREADS, BLOCKS) attend(const __grid_constant__ Arguments args) {
    extern __shared__ __align__(16) unsigned char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Block block = {args, shared};
    if (threadIdx.x <= TILE) {
        shared.powers[threadIdx.x] = block.decay < 1 ? power_of(block.decay, threadIdx.x) : 1;
        if (!TENSOR) shared.losses[threadIdx.x] = block.decay < 1 ? -expm1(threadIdx.x * log(block.decay)) : 0;
    }
    // With NORMALIZE, append a column of ones and 15 columns of zeros to the values.
    constexpr uint16 ONE_IN_16_BITS = ELEMENT == FLOAT16 ? 0x3c00 : 0x3f80;
    const Operand one = TENSOR ? ONE_IN_16_BITS : 1;
    for (int i = threadIdx.x; i < NORMALIZE * TILE * 16; i += THREADS)
        shared.v[i / 16][VALUE_DIM + i % 16] = i % 16 ? 0 : one;
#pragma unroll 1
    for (int first = 0; first < args.dim; first += HEAD_DIM) block.walk(first);
}

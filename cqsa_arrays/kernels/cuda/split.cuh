// Parts of float32 numbers: how tiles come from global memory and are split. Defines as in split.cu.
#pragma once
constexpr int THREADS = 32 * WARPS, ROW_TILES = BLOCK_ROWS / (16 * WARPS), WARP_ROWS = 16 * ROW_TILES;

#include "copy.cuh"
#include "irregular.cuh"
#include "product.cuh"
#define BOUNDED_VALUES  // a tile with others is left to `simple_rows`
#include "totals.cuh"

constexpr int KEY_PITCH = HEAD_DIM + 8, VALUE_PITCH = VALUE_DIM + 8, KEY_STEPS = BLOCK_KEYS / 16;
constexpr int TOP = 15;  // a tile's largest weight of a row is nearly 2^TOP, so that the others have their low parts
// Weights 2^SHADE times smaller than 2^TOP lose digits in their parts. What is lost is multiplied, too, 2^LIFT times as large,
// and what that loses once more.
constexpr int SHADE = 28, LIFT = 40, LIFTS = 2;
// Values scaled by more than this have sums that are scaled back before those of the weights are.
constexpr int EARLY_SCALE = 20;
constexpr uint32 TOO_LARGE = (127 + 63) << 23;  // 2^63 as bits
constexpr uint32 INFINITE = 255 << 23;

// The two parts of N numbers.
template <int N>
struct Parts {
    uint16 high[N], low[N];
};
struct Shared {
    Parts<BLOCK_ROWS * KEY_PITCH> queries;
    Parts<BLOCK_KEYS * KEY_PITCH> keys;
    Parts<BLOCK_KEYS * VALUE_PITCH> values;
    float raw_keys[BLOCK_KEYS * HEAD_DIM], raw_values[BLOCK_KEYS * VALUE_DIM];
};
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");
static_assert(ELEMENT == FLOAT32, "copied as it is");
static_assert(ROW_TILES * 16 * WARPS == BLOCK_ROWS && BLOCK_KEYS % 16 == 0, "whole fragments");

// The parts of x and y: what rounding to float16 leaves of them is rounded again.
__device__ __forceinline__ void split(uint32& high, uint32& low, float x, float y) {
    high = packed<FLOAT16>(x, y);
    low = packed<FLOAT16>(x - half_to_float(uint16(high)), y - half_to_float(uint16(high >> 16)));
}

// A weight that loses digits in its parts, or zero.
__device__ __forceinline__ float shaded(float x) { return fabsf(x) < 1.0f / (1 << (SHADE - TOP)) ? x : 0; }

// What the parts in the lower halves of `high` and `low` leave of x.
__device__ __forceinline__ float lost(float x, uint32 high, uint32 low) {
    return x - half_to_float(uint16(high)) - half_to_float(uint16(low));
}

// 2^exponent, from -126 to 127.
__device__ __forceinline__ float power_of_two(int exponent) { return __int_as_float((127 + exponent) << 23); }

// The power of two, at most 2^most, that brings `largest`, the bits of a magnitude, to 2^14 .. 2^15.
__device__ __forceinline__ int scale_of(uint32 largest, int most) { return min(14 + 127 - int(largest >> 23), most); }

// Bits of the larger magnitude; those of infinities and NaN are the largest.
__device__ __forceinline__ uint32 larger_of(uint32 largest, float x) {
    return max(largest, __float_as_uint(x) & 0x7fffffff);
}

// Bits of the largest magnitude that this thread sees of COUNT numbers, of the words that it copies by itself.
template <int COUNT>
__device__ __forceinline__ uint32 largest_of(const float* raw) {
    static_assert(COUNT % (4 * THREADS) == 0, "whole passes of the block");
    uint32 largest = 0;
#pragma unroll
    for (int i = 0; i < COUNT; i += 4 * THREADS) {
        int at = i + 4 * threadIdx.x;
        float4 word = *reinterpret_cast<const float4*>(raw + at);
        largest = larger_of(larger_of(larger_of(larger_of(largest, word.x), word.y), word.z), word.w);
    }
    return largest;
}

// The same of the finite numbers alone.
template <int COUNT>
__device__ __forceinline__ uint32 largest_finite_of(const float* raw) {
    uint32 largest = 0;
#pragma unroll 1
    for (int i = 0; i < COUNT; i += 4 * THREADS)
        for (int e = 0; e < 4; ++e)
            if (const float x = raw[i + 4 * thread_now() + e]; isfinite(x)) largest = larger_of(largest, x);
    return largest;
}

// Scaled numbers below this keep fewer than 20 bits in their parts.
constexpr float FAINT = 0x1p-5f;

// Zeros and subnormal numbers are not faint, so the largest number of a tile never is.
__device__ __forceinline__ bool is_faint(float x, float scale) { return fabsf(x * scale) < FAINT && fabsf(x) >= 0x1p-126f; }

// Of the words that this thread splits, only the faint numbers stay.
template <int COUNT>
__device__ __forceinline__ void keep_faint(float* raw, float scale) {
#pragma unroll 1
    for (int i = 0; i < COUNT; i += 4 * THREADS)
        for (int e = 0; e < 4; ++e)
            if (float& x = raw[i + 4 * threadIdx.x + e]; !is_faint(x, scale)) x = 0;
}

// The parts of COUNT numbers times `scale`, rows of WIDTH to rows of WIDTH + 8. With DEFERS, faint numbers get parts of 0;
// whether this thread has met one.
template <int COUNT, int WIDTH, bool DEFERS = false, typename PARTS>
__device__ __forceinline__ bool split_rows(PARTS& parts, const float* raw, float scale) {
    bool deferred = false;
    auto scaled = [&](float x) {
        const bool faint = DEFERS && is_faint(x, scale);
        deferred |= faint;
        return faint ? 0 : x * scale;
    };
#pragma unroll
    for (int i = 0; i < COUNT; i += 4 * THREADS) {
        int at = i + 4 * threadIdx.x;
        float4 word = *reinterpret_cast<const float4*>(raw + at);
        uint2 high, low;
        split(high.x, low.x, scaled(word.x), scaled(word.y)), split(high.y, low.y, scaled(word.z), scaled(word.w));
        int to = at / WIDTH * (WIDTH + 8) + at % WIDTH;
        *reinterpret_cast<uint2*>(parts.high + to) = high, *reinterpret_cast<uint2*>(parts.low + to) = low;
    }
    return deferred;
}

// Give infinite queries or keys the parts 1 and infinity, with their sign. Low parts are multiplied only by high ones, which
// have the signs of their numbers, so a product is the infinity or NaN that it should be. A thread takes what it has split
// itself, in runs of RUN numbers.
template <int VECTORS, int RUN, typename PARTS>
__device__ __forceinline__ void split_infinities(PARTS& parts) {
    constexpr uint16 SIGN = 0x8000, HALF_INFINITY = 0x7c00, HALF_ONE = 0x3c00;
#pragma unroll 1
    for (int first = RUN * thread_now(); first < VECTORS * HEAD_DIM; first += RUN * THREADS)
        for (int n = 0; n < RUN; ++n) {
            const int at = first / HEAD_DIM * KEY_PITCH + first % HEAD_DIM + n;
            const uint16 high = parts.high[at];
            if ((high & ~SIGN) != HALF_INFINITY) continue;
            parts.high[at] = (high & SIGN) | HALF_ONE;
            parts.low[at] = high;
        }
}

// The largest of all threads' numbers, two at once; a barrier, after which `shared` may be written once one more has passed.
struct Largest {
    uint32 a, b;
};
__device__ __forceinline__ Largest largest_of_block(Largest (&shared)[WARPS], uint32 a, uint32 b) {
    a = __reduce_max_sync(~0u, a), b = __reduce_max_sync(~0u, b);
    if (threadIdx.x % 32 == 0) shared[threadIdx.x / 32] = {a, b};
    __syncthreads();
#pragma unroll
    for (int warp = 0; warp < WARPS; ++warp) a = max(a, shared[warp].a), b = max(b, shared[warp].b);
    return {a, b};
}

// The block's queries, split, and the exponent of what they are scaled by; NO_SCALE where they are too large. Barriers.
constexpr int NO_SCALE = 1 << 20;
__device__ __noinline__ int split_queries(const Call& call, const Place& block, Shared& shared, Largest (&largest)[WARPS]) {
    const float* query = static_cast<const float*>(call.queries) + element_of(call.query_strides, block, block.row);
    int count = int(least(call.query_tokens - block.row, BLOCK_ROWS));
    auto largest_query = [&](bool finite_only) {
        uint32 seen = 0;
        for (int i = threadIdx.x; i < count * HEAD_DIM; i += THREADS)
            if (i % HEAD_DIM < call.head_dim) {
                const float x = query[i / HEAD_DIM * call.query_strides.token + i % HEAD_DIM];
                if (!finite_only || isfinite(x)) seen = larger_of(seen, x);
            }
        return largest_of_block(largest, seen, 0).a;
    };
    uint32 seen = largest_query(false);
    const bool irregular = seen >= INFINITE;
    if (irregular) {
        __syncthreads();  // all threads have read `largest`
        seen = largest_query(true);
    }
    int scale = scale_of(seen, 112);
    for (int i = threadIdx.x; i < BLOCK_ROWS * HEAD_DIM; i += THREADS) {
        int row = i / HEAD_DIM, column = i % HEAD_DIM;
        bool exists = row < count && column < call.head_dim;
        float x = exists ? query[row * call.query_strides.token + column] * power_of_two(scale) : 0;
        uint32 high, low;
        split(high, low, x, 0);
        shared.queries.high[row * KEY_PITCH + column] = uint16(high);
        shared.queries.low[row * KEY_PITCH + column] = uint16(low);
    }
    if (irregular) split_infinities<BLOCK_ROWS, 1>(shared.queries);
    __syncthreads();
    return seen >= TOO_LARGE ? NO_SCALE : scale;
}

// Parts have steps of 2^-24 and sizes up to 2^15, so a term of a product may be off by 2^-10, however small it is. That
// shows in weights only where a product of 1 adds more than this to their exponent: from scale |q| |k| of about 2^18 on.
constexpr float MAX_STEP = 0x1p-10f;

// Whether one of the warp's share of `count` vectors is not 0, but keeps fewer than 20 bits when it is scaled and split.
__device__ __forceinline__ bool has_faint_vector(const float* vectors, int64 stride, int count, int columns, int scale) {
    bool faint = false;
#pragma unroll 1
    for (int first = 0; first < count; first += WARPS) {  // uniform bounds keep reconvergence out of the kernel's loop
        const int row = min(first + int(threadIdx.x / 32), count - 1);
        uint32 largest = 0;
#pragma unroll
        for (int begin = 0; begin < HEAD_DIM; begin += 32)
            largest = larger_of(largest, vectors[row * stride + min(begin + int(threadIdx.x % 32), columns - 1)]);
        largest = __reduce_max_sync(~0u, largest);
        faint |= largest != 0 && __uint_as_float(largest) * power_of_two(scale) < FAINT;
    }
    return faint;
}

// Whether the raw keys have such a vector, or the block's queries, which are looked at once; a barrier.
__device__ __forceinline__ bool loses_vectors(
    const Call& call, const Place& block, const Shared& shared, int query_scale, int key_scale, bool& queries_checked) {
    bool faint = has_faint_vector(shared.raw_keys, HEAD_DIM, BLOCK_KEYS, HEAD_DIM, key_scale);
    if (!queries_checked)
        faint |= has_faint_vector(
            static_cast<const float*>(call.queries) + element_of(call.query_strides, block, block.row),
            call.query_strides.token, int(least(call.query_tokens - block.row, BLOCK_ROWS)), call.head_dim, query_scale);
    queries_checked = true;
    return __syncthreads_or(faint);
}

// Ask for the current tile of `walk`.
__device__ __forceinline__ void fetch(Shared& shared, const Call& call, const Place& block, const Walk<BLOCK_KEYS>& walk) {
    const Piece& piece = call.pieces[walk.piece];
    const float* key = static_cast<const float*>(piece.keys) + element_of(call.key_strides, block, walk.offset);
    const float* value = static_cast<const float*>(piece.values) + element_of(call.value_strides, block, walk.offset);
    int count = walk.count(call);
    copy_rows<BLOCK_KEYS, HEAD_DIM, HEAD_DIM, THREADS>(
        shared.raw_keys, key, call.key_strides.token, count, call.head_dim, call.aligned);
    copy_rows<BLOCK_KEYS, VALUE_DIM, VALUE_DIM, THREADS>(
        shared.raw_values, value, call.value_strides.token, count, call.value_dim, call.aligned);
    copies_issued();
}

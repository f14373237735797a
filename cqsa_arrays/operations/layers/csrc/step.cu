// The steps of a layer between its matrix products, each in one pass over memory:  out = f(x) + residual  for each row.
//
//   STEP       f(x)
//   ADD        x + bias, where an absent x counts as 0. This step also gathers, scatters and converts rows
//   GELU ...   activation(x + bias), times (up + up_bias) if `up` is present
//   NORM       x divided by its root mean square, times weight, plus bias. If `centered`, the mean is subtracted first
//   ROTATE     x + bias, with the pairs of each head rotated by the angle position times frequency
//
// The element type is INPUT for x, OUTPUT for out, and ELEMENT for the other arrays. Absent arrays are null, and out
// may be x. `lanes` neighbouring threads share a row and take its packs round-robin, so the bits of a row depend on no
// other row.
#include "pack.cuh"

enum Step { ADD, GELU, GELU_TANH, RELU, SILU, NORM, ROTATE };
constexpr int THREADS = 256;
// The packs that a thread keeps in registers. A norm reads any further packs again for each of its sums.
constexpr int KEPT = 4;

// An array of rows along three axes. A row may consist of heads of `dim` elements, which begin `head_stride` apart.
struct Rows {
    void* data;
    int64 strides[3];
    int64 head_stride;
    int64 dim;
};

struct Arguments {
    Rows x, up, residual, out;
    const void *weight, *bias, *up_bias;
    const double* frequencies;  // ROTATE: one for each pair of a head
    int64 position;             // ROTATE: the position of index 0 along the last axis
    double root_eps;            // NORM: the square root of eps
    uint32 shape[3];
    uint32 width;           // elements per row
    uint32 lanes;           // threads per row, a power of two
    uint32 aligned;         // 1: every pack can be read at once, and none crosses the end of a head
    uint32 centered;        // NORM: 1 subtracts the mean
    uint32 head_dim;        // this and the following fields are for ROTATE
    uint32 pairs;           // the first 2 * pairs elements of a head are rotated
    uint32 interleaved;     // 1: pair j is the elements 2j and 2j + 1; 0: it is j and j + pairs
    uint32 float_angles;    // 1: round the angles to float32
    uint32 heads_together;  // heads per thread
};

// Reads and writes the packs of one row. A pack begins at `column`, and its first `count` elements exist.
template <bool ALIGNED>
struct Row {
    const Arguments& args;
    uint32 index[3];

    __device__ __forceinline__ Row(const Arguments& args, uint32 number)
        : args(args),
          index{
              number / args.shape[2] / args.shape[1],
              number / args.shape[2] % args.shape[1],
              number % args.shape[2]} {}

    // The offset in `rows.data` of this row's element `column`.
    __device__ __forceinline__ int64 offset_in(const Rows& rows, uint32 column) const {
        const int64 start = index[0] * rows.strides[0] + index[1] * rows.strides[1] + index[2] * rows.strides[2];
        const uint32 dim = rows.dim;
        return start + (column < dim ? column : column / dim * rows.head_stride + column % dim);
    }

    // Return a pack of this row, or zeros if the array is absent.
    template <int KIND>
    __device__ __forceinline__ Pack<KIND> read(const Rows& rows, uint32 column, int count) const {
        if (!rows.data) return {};
        if (ALIGNED) return Pack<KIND>::read(rows.data, offset_in(rows, column));
        return Pack<KIND>::gather(rows.data, count, [&](int i) { return offset_in(rows, column + i); });
    }

    // Return a pack of a weight or bias.
    __device__ __forceinline__ Pack<ELEMENT> read(const void* vector, uint32 column, int count) const {
        if (ALIGNED) return Pack<ELEMENT>::read(vector, column);
        return Pack<ELEMENT>::gather(vector, count, [&](int i) { return column + i; });
    }

    // to = x + bias, or x if the bias is absent.
    template <int KIND>
    __device__ __forceinline__ void add_bias(
        REAL (&to)[PACK], const Pack<KIND>& x, const void* bias, uint32 column, int count) const {
#pragma unroll
        for (int i = 0; i < PACK; ++i) to[i] = x[i];
        if (bias) add(to, read(bias, column, count));
    }

    __device__ __forceinline__ static void add(REAL (&to)[PACK], const Pack<ELEMENT>& terms) {
#pragma unroll
        for (int i = 0; i < PACK; ++i) to[i] += terms[i];
    }

    // Add the residual to `y`, and write it to `out`.
    __device__ __forceinline__ void finish(REAL (&y)[PACK], uint32 column, int count) const {
        if (args.residual.data) add(y, read<ELEMENT>(args.residual, column, count));
        if (ALIGNED) Pack<OUTPUT>::of(y).write(args.out.data, offset_in(args.out, column));
#pragma unroll
        for (int i = 0; i < PACK; ++i)
            if (!ALIGNED && i < count) store_as<OUTPUT>(args.out.data, offset_in(args.out, column + i), y[i]);
    }
};

// One thread's packs of a row of x. A thread past the last row has no packs, but still takes part in `reduce`.
template <bool ALIGNED>
struct ThreadPacks : Row<ALIGNED> {
    static constexpr int KEPT_COUNT = ALIGNED ? KEPT : 0;
    Pack<INPUT> kept[KEPT];
    uint32 first_column;
    uint32 width;  // 0 past the last row

    __device__ __forceinline__ ThreadPacks(const Arguments& args, uint32 number)
        : Row<ALIGNED>(args, number),
          first_column((threadIdx.x & (args.lanes - 1)) * PACK),
          width(this->index[0] < args.shape[0] ? args.width : 0) {
#pragma unroll
        for (int n = 0; n < KEPT_COUNT; ++n)
            if (column_of(n) < width) kept[n] = this->template read<INPUT>(args.x, column_of(n), PACK);
    }

    // The column at which this thread's pack n begins.
    __device__ __forceinline__ uint32 column_of(int n) const { return first_column + n * this->args.lanes * PACK; }

    // Call `action(pack, column, count)` for each of this thread's packs.
    template <typename Action>
    __device__ __forceinline__ void each_pack(Action action) const {
#pragma unroll
        for (int n = 0; n < KEPT_COUNT; ++n)
            if (column_of(n) < width) action(kept[n], column_of(n), PACK);
#pragma unroll 1
        for (int n = KEPT_COUNT; column_of(n) < width; ++n) {
            const int count = ALIGNED ? PACK : min(PACK, width - column_of(n));
            action(this->template read<INPUT>(this->args.x, column_of(n), count), column_of(n), count);
        }
    }

    // Reduce `term(x)` over all elements of the row with `combine`, starting from 0. All threads of the block must call
    // this, and each gets the result of its row. Each pack is reduced first, which keeps the running sums short.
    template <typename Term, typename Combine>
    __device__ __forceinline__ REAL reduce(Term term, Combine combine) const {
        __shared__ REAL warp_totals[THREADS / 32];
        const uint32 lanes = this->args.lanes;
        REAL total = 0;
        each_pack([&](const Pack<INPUT>& x, uint32, int count) {
            REAL pack_total = term(x[0]);
#pragma unroll
            for (int i = 1; i < PACK; ++i) pack_total = i < count ? combine(pack_total, term(x[i])) : pack_total;
            total = combine(total, pack_total);
        });
#pragma unroll
        for (int offset = 1; offset < 32; offset *= 2)
            if (offset < lanes) total = combine(total, __shfl_xor_sync(~0u, total, offset));
        if (lanes <= 32) return total;

        // Several warps share the row. Its first thread is `threadIdx.x & -lanes`.
        __syncthreads();  // an earlier call may still be reading `warp_totals`
        if (threadIdx.x % 32 == 0) warp_totals[threadIdx.x / 32] = total;
        __syncthreads();
        total = 0;
        for (int warp = 0; warp < lanes / 32; ++warp)
            total = combine(total, warp_totals[(threadIdx.x & -lanes) / 32 + warp]);
        return total;
    }
};

// The largest power of two that is at most `x`, which must be positive and normal.
__device__ __forceinline__ float power_of_two_below(float x) {
    return __uint_as_float(__float_as_uint(x) & 0x7f800000);
}
__device__ __forceinline__ double power_of_two_below(double x) {
    return __hiloint2double(__double2hiint(x) & 0x7ff00000, 0);
}

// The step NORM, with the same precautions as norm.py. A second mean removes the rounding error of a large first mean.
// The row is scaled by a power of two to a size near 1, so that no square overflows.
template <bool ALIGNED>
__device__ __forceinline__ void normalize(const Arguments& args, const ThreadPacks<ALIGNED>& row) {
    constexpr REAL TINY = sizeof(REAL) == 4 ? 0x1p-126 : 0x1p-1022;  // the smallest normal number
    auto plus = [](REAL x, REAL y) { return x + y; };
    auto larger = [](REAL x, REAL y) { return fmax(x, y); };
    const REAL inverse_width = 1 / REAL(args.width);

    REAL mean = 0;
    REAL mean_error = 0;
    if (args.centered) {
        // Differences from the first element make the mean of equal numbers exact.
        const REAL first = row.width ? load_element<INPUT, REAL>(args.x.data, row.offset_in(args.x, 0)) : 0;
        mean = first + row.reduce([&](REAL x) { return (x - first) * inverse_width; }, plus);
        mean_error = row.reduce([&](REAL x) { return (x - mean) * inverse_width; }, plus);
    }

    // Scale by the largest deviation, or by the root of eps if that is larger. The limits keep the scale finite.
    const REAL size = row.reduce([&](REAL x) { return fabs(x - mean); }, larger);
    const REAL clamped_size = fmin(fmax(size, fmax(TINY, REAL(args.root_eps))), 1 / TINY);
    const REAL scale = 1 / power_of_two_below(clamped_size);
    auto scaled = [&](REAL x) { return fma(x - mean, scale, -mean_error * scale); };
    const REAL squares = row.reduce([&](REAL x) { return scaled(x) * scaled(x); }, plus);
    const REAL scaled_root_eps = REAL(args.root_eps) * scale;
    const REAL inverse_rms = 1 / sqrt(fma(squares, inverse_width, scaled_root_eps * scaled_root_eps));

    row.each_pack([&](const Pack<INPUT>& x, uint32 column, int count) {
        REAL y[PACK];
#pragma unroll
        for (int i = 0; i < PACK; ++i) y[i] = scaled(x[i]) * inverse_rms;
        if (args.weight) {
            const Pack<ELEMENT> weight = row.read(args.weight, column, count);
#pragma unroll
            for (int i = 0; i < PACK; ++i) y[i] *= weight[i];
        }
        if (args.bias) row.add(y, row.read(args.bias, column, count));
        row.finish(y, column, count);
    });
}

// 16-bit results use the approximate instructions, which make an activation as fast as its reads.
__device__ __forceinline__ REAL exponential(REAL x) { return ELEMENT <= BFLOAT16 ? __expf(x) : exp(x); }
__device__ __forceinline__ REAL quotient(REAL x, REAL y) { return ELEMENT <= BFLOAT16 ? __fdividef(x, y) : x / y; }

// The tail Phi(-a) of the normal distribution, for a >= 0. 16-bit results use a polynomial with an error of 8e-8
// (Abramowitz and Stegun, 26.2.17).
__device__ __forceinline__ REAL normal_tail(REAL a) {
    if (ELEMENT > BFLOAT16) return erfc(a * REAL(0.70710678118654752440)) / 2;
    const float t = quotient(1, fmaf(a, 0.2316419f, 1));
    float polynomial = fmaf(t, 0.530702714f, -0.726576013f);
    polynomial = fmaf(t, polynomial, 0.710706871f);
    polynomial = fmaf(t, polynomial, -0.142248368f);
    polynomial = fmaf(t, polynomial, 0.127414796f);
    return t * polynomial * exponential(a * a / -2);
}

// The activation that STEP names; for ADD, the identity.
__device__ __forceinline__ REAL activation(REAL x) {
    constexpr REAL TANH_SCALE = -2 * 0.79788456080286535588;  // -2 sqrt(2 / pi), as (1 + tanh u) / 2 = 1 / (1 + e^-2u)
    constexpr REAL MAX_MAGNITUDE = 40;                        // the tail is 0 from here on
    const REAL positive = x < 0 ? 0 : x;
    const REAL magnitude = fmin(fabs(x), MAX_MAGNITUDE);
    switch (STEP) {
        case GELU: return positive - magnitude * normal_tail(magnitude);
        case GELU_TANH: return quotient(x, 1 + exponential(x * fma(x * x, TANH_SCALE * REAL(0.044715), TANH_SCALE)));
        case SILU: return quotient(x, 1 + exponential(-x));
        case RELU: return positive;
        default: return x;
    }
}

// The step ADD, or an activation.
template <bool ALIGNED>
__device__ __forceinline__ void activate(const Arguments& args, const ThreadPacks<ALIGNED>& row) {
    row.each_pack([&](const Pack<INPUT>& x, uint32 column, int count) {
        REAL y[PACK];
        REAL up[PACK];
        row.add_bias(y, x, args.bias, column, count);
#pragma unroll
        for (int i = 0; i < PACK; ++i) y[i] = activation(y[i]);
        if (STEP != ADD && args.up.data) {
            row.add_bias(up, row.template read<ELEMENT>(args.up, column, count), args.up_bias, column, count);
#pragma unroll
            for (int i = 0; i < PACK; ++i) y[i] *= up[i];
        }
        row.finish(y, column, count);
    });
}

// As in rotation.py, whole turns are removed in float64 before the angle is rounded to float32.
__device__ __forceinline__ void sine_and_cosine(double angle, float& sine, float& cosine) {
    const double turns = angle * 0.15915494309189533577;  // 1 / (2 pi)
    sincospif(2 * float(turns - rint(turns)), &sine, &cosine);
}
__device__ __forceinline__ void sine_and_cosine(double angle, double& sine, double& cosine) {
    sincos(angle, &sine, &cosine);
}

// The step ROTATE. A row holds all heads of a token.
//
// A head is divided into slots of two packs. The first slots hold PACK pairs each, which are rotated. The other slots
// hold the elements after the pairs, which are not. A thread handles the same slot in a group of `heads_together`
// heads, so it computes its angles only once.
template <bool ALIGNED>
__device__ __forceinline__ void rotate(const Arguments& args) {
    const uint32 rotated_slots = (args.pairs + PACK - 1) / PACK;
    const uint32 slots = rotated_slots + (args.head_dim - 2 * args.pairs + 2 * PACK - 1) / (2 * PACK);
    const uint32 group_width = args.heads_together * args.head_dim;
    const uint32 groups = (args.width + group_width - 1) / group_width;
    const uint32 thread = blockIdx.x * THREADS + threadIdx.x;
    const uint32 slot = thread % slots;
    const uint32 group_start = thread / slots % groups * group_width;
    const Row<ALIGNED> row(args, thread / slots / groups);
    if (row.index[0] >= args.shape[0]) return;  // past the last row

    // Find the columns of the two packs in a head, and how many elements follow there. With `split`, the first pack has
    // the first element of each pair, and the second pack the other. Otherwise the packs are adjacent.
    const bool rotates = slot < rotated_slots;
    const bool split = rotates && !args.interleaved;
    const uint32 first = split     ? slot * PACK
                         : rotates ? 2 * slot * PACK
                                   : 2 * args.pairs + 2 * (slot - rotated_slots) * PACK;
    const uint32 second = first + (split ? args.pairs : PACK);
    const int counts[2] = {
        int((split ? args.pairs : (rotates ? 2 * args.pairs : args.head_dim)) - first),
        int((rotates ? 2 * args.pairs : args.head_dim) - second)};

    REAL sine[PACK];
    REAL cosine[PACK];
#pragma unroll
    for (int i = 0; i < PACK; ++i) {
        const double position = double(args.position + row.index[2]);
        const double frequency = rotates ? args.frequencies[min(slot * PACK + i, args.pairs - 1)] : 0;
        const double angle = position * frequency;
        sine_and_cosine(args.float_angles ? float(angle) : angle, sine[i], cosine[i]);
    }
    auto rotate_pair = [&](int i, REAL& x, REAL& y) {
        const REAL new_x = fma(x, cosine[i], -y * sine[i]);
        y = fma(x, sine[i], y * cosine[i]);
        x = new_x;
    };

#pragma unroll 1
    for (uint32 head_start = group_start; head_start < min(group_start + group_width, args.width);
         head_start += args.head_dim) {
        const uint32 columns[2] = {head_start + first, head_start + second};
        Pack<INPUT> x[2] = {};
        REAL y[2][PACK] = {};
#pragma unroll
        for (int n = 0; n < 2; ++n)
            if (counts[n] > 0) x[n] = row.template read<INPUT>(args.x, columns[n], counts[n]);
#pragma unroll
        for (int n = 0; n < 2; ++n)
            if (counts[n] > 0) row.add_bias(y[n], x[n], args.bias, columns[n], counts[n]);
#pragma unroll
        for (int i = 0; i < PACK; ++i) {
            // Without `split`, pair i is the elements 2i and 2i + 1 of the two packs together.
            if (split) rotate_pair(i, y[0][i], y[1][i]);
            else if (rotates) rotate_pair(i, y[2 * i / PACK][2 * i % PACK], y[2 * i / PACK][2 * i % PACK + 1]);
        }
#pragma unroll
        for (int n = 0; n < 2; ++n)
            if (counts[n] > 0) row.finish(y[n], columns[n], counts[n]);
    }
}

template <bool ALIGNED>
__device__ __forceinline__ void compute(const Arguments& args) {
    const uint32 row = blockIdx.x * (THREADS / args.lanes) + threadIdx.x / args.lanes;
    if constexpr (STEP == ROTATE) rotate<ALIGNED>(args);
    else if constexpr (STEP == NORM) normalize(args, ThreadPacks<ALIGNED>(args, row));
    else activate(args, ThreadPacks<ALIGNED>(args, row));
}

extern "C" __global__ void __launch_bounds__(THREADS, sizeof(REAL) == 4 ? 3 : 2) attend(
    const __grid_constant__ Arguments args) {
    if (args.aligned) compute<true>(args);
    else compute<false>(args);
}

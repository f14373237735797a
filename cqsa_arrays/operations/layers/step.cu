// A step of a layer that is no matrix product, in one pass over memory:  out = f(x) + residual  for each row.
//
//   STEP       f(x)
//   ADD        x + bias; without x, that is 0. It also gathers, scatters and converts
//   GELU ...   activation(x + bias), times (up + up_bias) if there is one
//   NORM       x over its root mean square, after its mean is subtracted if `centered`, times weight, plus bias
//   ROTATE     x + bias, with the pairs of each head turned by position times frequency
//
// x has elements of the kind INPUT, out of OUTPUT, all others of ELEMENT. Absent arrays are null, and out may be x.
// A row belongs to `lanes` neighbouring threads, which take its packs in turn, so its bits depend on no other row.
#include "pack.cuh"

enum Step { ADD, GELU, GELU_TANH, RELU, SILU, NORM, ROTATE };
// A thread keeps KEPT packs in registers. It reads any further ones again for each sum of a norm.
constexpr int THREADS = 256, KEPT = 4;

// Rows along three axes. A row may be cut into heads of `dim` elements, which are `head` elements apart.
struct Rows {
    void* data;
    int64 strides[3], head, dim;
};

struct Arguments {
    Rows x, up, residual, out;
    const void *weight, *bias, *up_bias;
    const double* frequencies;
    int64 position;  // of index 0 along the last axis
    double root_eps;
    uint32 shape[3], width, lanes;  // lanes are a power of two
    uint32 aligned;                 // whether no pack crosses the end of a head, and all can be read at once
    uint32 centered;
    uint32 head_dim, pairs, interleaved, float_angles, heads_together;
};

template <bool ALIGNED>
struct Row {
    const Arguments& a;
    uint32 index[3];

    __device__ __forceinline__ Row(const Arguments& a, uint32 number)
        : a(a), index{number / a.shape[2] / a.shape[1], number / a.shape[2] % a.shape[1], number % a.shape[2]} {}

    __device__ __forceinline__ int64 at(const Rows& rows, uint32 column) const {
        const int64 start = index[0] * rows.strides[0] + index[1] * rows.strides[1] + index[2] * rows.strides[2];
        const uint32 dim = rows.dim;
        return start + (column < dim ? column : column / dim * rows.head + column % dim);
    }

    // The pack at `column`, of which `count` elements exist; zeros if the array is absent.
    template <int KIND>
    __device__ __forceinline__ Pack<KIND> read(const Rows& rows, uint32 column, int count) const {
        if (!rows.data) return {};
        if (ALIGNED) return Pack<KIND>::read(rows.data, at(rows, column));
        return Pack<KIND>::gather(rows.data, count, [&](int i) { return at(rows, column + i); });
    }
    __device__ __forceinline__ Pack<ELEMENT> read(const void* vector, uint32 column, int count) const {
        if (ALIGNED) return Pack<ELEMENT>::read(vector, column);
        return Pack<ELEMENT>::gather(vector, count, [&](int i) { return column + i; });
    }

    template <int KIND>
    __device__ __forceinline__ void add_bias(REAL (&to)[PACK], const Pack<KIND>& x, const void* bias, uint32 column, int count) const {
#pragma unroll
        for (int i = 0; i < PACK; ++i) to[i] = x[i];
        if (bias) add(to, read(bias, column, count));
    }
    __device__ __forceinline__ static void add(REAL (&to)[PACK], const Pack<ELEMENT>& terms) {
#pragma unroll
        for (int i = 0; i < PACK; ++i) to[i] += terms[i];
    }

    __device__ __forceinline__ void finish(REAL (&y)[PACK], uint32 column, int count) const {
        if (a.residual.data) add(y, read<ELEMENT>(a.residual, column, count));
        if (ALIGNED) Pack<OUTPUT>::of(y).write(a.out.data, at(a.out, column));
#pragma unroll
        for (int i = 0; i < PACK; ++i)
            if (!ALIGNED && i < count) store_as<OUTPUT>(a.out.data, at(a.out, column + i), y[i]);
    }
};

// The packs of x that a thread has. Those behind the last row have none, but take part in the sums.
template <bool ALIGNED>
struct Share : Row<ALIGNED> {
    static constexpr int COUNT = ALIGNED ? KEPT : 0;
    Pack<INPUT> kept[KEPT];
    uint32 first, width;

    __device__ __forceinline__ Share(const Arguments& a, uint32 number)
        : Row<ALIGNED>(a, number), first((threadIdx.x & a.lanes - 1) * PACK), width(this->index[0] < a.shape[0] ? a.width : 0) {
#pragma unroll
        for (int n = 0; n < COUNT; ++n)
            if (column_of(n) < width) kept[n] = this->template read<INPUT>(a.x, column_of(n), PACK);
    }
    __device__ __forceinline__ uint32 column_of(int n) const { return first + n * this->a.lanes * PACK; }

    // Call `action(pack, column, count)` for each.
    template <typename Action>
    __device__ __forceinline__ void each(Action action) const {
#pragma unroll
        for (int n = 0; n < COUNT; ++n)
            if (column_of(n) < width) action(kept[n], column_of(n), PACK);
#pragma unroll 1
        for (int n = COUNT; column_of(n) < width; ++n) {
            const int count = ALIGNED ? PACK : min(PACK, width - column_of(n));
            action(this->template read<INPUT>(this->a.x, column_of(n), count), column_of(n), count);
        }
    }

    // Combine `term(x)` of all elements of the row. Each pack does so first, which keeps running sums short.
    template <typename Term, typename Combine>
    __device__ __forceinline__ REAL reduce(Term term, Combine combine) const {
        __shared__ REAL of_warps[THREADS / 32];
        const uint32 lanes = this->a.lanes;
        REAL total = 0;
        each([&](const Pack<INPUT>& x, uint32, int count) {
            REAL part = term(x[0]);
#pragma unroll
            for (int i = 1; i < PACK; ++i) part = i < count ? combine(part, term(x[i])) : part;
            total = combine(total, part);
        });
#pragma unroll
        for (int offset = 1; offset < 32; offset *= 2)
            if (offset < lanes) total = combine(total, __shfl_xor_sync(~0u, total, offset));
        if (lanes <= 32) return total;
        __syncthreads();
        if (threadIdx.x % 32 == 0) of_warps[threadIdx.x / 32] = total;
        __syncthreads();
        total = 0;
        for (int warp = 0; warp < lanes / 32; ++warp) total = combine(total, of_warps[(threadIdx.x & -lanes) / 32 + warp]);
        return total;
    }
};

__device__ __forceinline__ float power_of_two_below(float x) { return __uint_as_float(__float_as_uint(x) & 0x7f800000); }
__device__ __forceinline__ double power_of_two_below(double x) { return __hiloint2double(__double2hiint(x) & 0x7ff00000, 0); }

// As norm.py: two means, so that a large one leaves no error, and a unit near the row's size, so that no square overflows.
template <bool ALIGNED>
__device__ __forceinline__ void normalize(const Arguments& a, const Share<ALIGNED>& row) {
    constexpr REAL TINY = sizeof(REAL) == 4 ? 0x1p-126 : 0x1p-1022;
    auto plus = [](REAL x, REAL y) { return x + y; };
    const REAL share = 1 / REAL(a.width);
    REAL mean = 0, rest = 0;
    if (a.centered) {
        const REAL first = row.width ? load_element<INPUT, REAL>(a.x.data, row.at(a.x, 0)) : 0;
        mean = first + row.reduce([&](REAL x) { return (x - first) * share; }, plus);
        rest = row.reduce([&](REAL x) { return (x - mean) * share; }, plus);
    }
    const REAL size = row.reduce([&](REAL x) { return fabs(x - mean); }, [](REAL x, REAL y) { return fmax(x, y); });
    const REAL scale = 1 / power_of_two_below(fmin(fmax(size, fmax(TINY, REAL(a.root_eps))), 1 / TINY));
    auto scaled = [&](REAL x) { return fma(x - mean, scale, -rest * scale); };
    const REAL squares = row.reduce([&](REAL x) { return scaled(x) * scaled(x); }, plus), root_eps = REAL(a.root_eps) * scale;
    const REAL factor = 1 / sqrt(fma(squares, share, root_eps * root_eps));
    row.each([&](const Pack<INPUT>& x, uint32 column, int count) {
        REAL y[PACK];
#pragma unroll
        for (int i = 0; i < PACK; ++i) y[i] = scaled(x[i]) * factor;
        if (a.weight) {
            const Pack<ELEMENT> weight = row.read(a.weight, column, count);
#pragma unroll
            for (int i = 0; i < PACK; ++i) y[i] *= weight[i];
        }
        if (a.bias) row.add(y, row.read(a.bias, column, count));
        row.finish(y, column, count);
    });
}

// Results of 16 bits take the approximate instructions, with which an activation is as fast as its reads.
__device__ __forceinline__ REAL exponential(REAL x) { return ELEMENT <= BFLOAT16 ? __expf(x) : exp(x); }
__device__ __forceinline__ REAL quotient(REAL x, REAL y) { return ELEMENT <= BFLOAT16 ? __fdividef(x, y) : x / y; }

// Phi(-a) of the normal distribution. The polynomial errs by 8e-8 (Abramowitz and Stegun, 26.2.17).
__device__ __forceinline__ REAL tail_of(REAL a) {
    if (ELEMENT > BFLOAT16) return erfc(a * REAL(0.70710678118654752440)) / 2;
    const float t = quotient(1, fmaf(a, 0.2316419f, 1));
    return t * fmaf(t, fmaf(t, fmaf(t, fmaf(t, 0.530702714f, -0.726576013f), 0.710706871f), -0.142248368f), 0.127414796f) * exponential(a * a / -2);
}

__device__ __forceinline__ REAL activation(REAL x) {
    constexpr REAL SCALE = -2 * 0.79788456080286535588, MAX_TAIL = 40;
    const REAL positive = x < 0 ? 0 : x, size = fmin(fabs(x), MAX_TAIL);
    switch (STEP) {
        case GELU: return positive - size * tail_of(size);
        case GELU_TANH: return quotient(x, 1 + exponential(x * fma(x * x, SCALE * REAL(0.044715), SCALE)));
        case SILU: return quotient(x, 1 + exponential(-x));
        case RELU: return positive;
        default: return x;
    }
}

template <bool ALIGNED>
__device__ __forceinline__ void activate(const Arguments& a, const Share<ALIGNED>& row) {
    row.each([&](const Pack<INPUT>& x, uint32 column, int count) {
        REAL y[PACK], up[PACK];
        row.add_bias(y, x, a.bias, column, count);
#pragma unroll
        for (int i = 0; i < PACK; ++i) y[i] = activation(y[i]);
        if (STEP != ADD && a.up.data) {
            row.add_bias(up, row.template read<ELEMENT>(a.up, column, count), a.up_bias, column, count);
#pragma unroll
            for (int i = 0; i < PACK; ++i) y[i] *= up[i];
        }
        row.finish(y, column, count);
    });
}

// As rotation.py: whole turns are removed in float64.
__device__ __forceinline__ void sine_and_cosine(double angle, float& sine, float& cosine) {
    const double turns = angle * 0.15915494309189533577;
    sincospif(2 * float(turns - rint(turns)), &sine, &cosine);
}
__device__ __forceinline__ void sine_and_cosine(double angle, double& sine, double& cosine) { sincos(angle, &sine, &cosine); }

// A row has all heads of a token. A thread turns the same PACK pairs in `heads_together` of them, with the same angles,
// or copies two packs of what lies behind the pairs.
template <bool ALIGNED>
__device__ __forceinline__ void rotate(const Arguments& a) {
    const uint32 turning = (a.pairs + PACK - 1) / PACK, places = turning + (a.head_dim - 2 * a.pairs + 2 * PACK - 1) / (2 * PACK);
    const uint32 together = a.heads_together * a.head_dim, groups = (a.width + together - 1) / together;
    const uint32 thread = blockIdx.x * THREADS + threadIdx.x, place = thread % places, begin = thread / places % groups * together;
    const Row<ALIGNED> row(a, thread / places / groups);
    if (row.index[0] >= a.shape[0]) return;
    const bool turns = place < turning, apart = turns && !a.interleaved;
    const uint32 first = apart ? place * PACK : turns ? 2 * place * PACK : 2 * a.pairs + 2 * (place - turning) * PACK;
    const uint32 second = first + (apart ? a.pairs : PACK);
    const int counts[2] = {int((apart ? a.pairs : turns ? 2 * a.pairs : a.head_dim) - first), int((turns ? 2 * a.pairs : a.head_dim) - second)};
    REAL sine[PACK], cosine[PACK];
#pragma unroll
    for (int i = 0; i < PACK; ++i) {
        const double angle = double(a.position + row.index[2]) * (turns ? a.frequencies[min(place * PACK + i, a.pairs - 1)] : 0);
        sine_and_cosine(a.float_angles ? float(angle) : angle, sine[i], cosine[i]);
    }
    auto turn = [&](int i, REAL& x, REAL& y) {
        const REAL turned = fma(x, cosine[i], -y * sine[i]);
        y = fma(x, sine[i], y * cosine[i]), x = turned;
    };
#pragma unroll 1
    for (uint32 head = begin; head < min(begin + together, a.width); head += a.head_dim) {
        const uint32 columns[2] = {head + first, head + second};
        Pack<INPUT> x[2] = {};
        REAL y[2][PACK] = {};
#pragma unroll
        for (int n = 0; n < 2; ++n)
            if (counts[n] > 0) x[n] = row.template read<INPUT>(a.x, columns[n], counts[n]);
#pragma unroll
        for (int n = 0; n < 2; ++n)
            if (counts[n] > 0) row.add_bias(y[n], x[n], a.bias, columns[n], counts[n]);
#pragma unroll
        for (int i = 0; i < PACK; ++i) {
            if (apart) turn(i, y[0][i], y[1][i]);
            else if (turns) turn(i, y[2 * i / PACK][2 * i % PACK], y[2 * i / PACK][2 * i % PACK + 1]);
        }
#pragma unroll
        for (int n = 0; n < 2; ++n)
            if (counts[n] > 0) row.finish(y[n], columns[n], counts[n]);
    }
}

template <bool ALIGNED>
__device__ __forceinline__ void compute(const Arguments& a) {
    const uint32 row = blockIdx.x * (THREADS / a.lanes) + threadIdx.x / a.lanes;
    if constexpr (STEP == ROTATE) rotate<ALIGNED>(a);
    else if constexpr (STEP == NORM) normalize(a, Share<ALIGNED>(a, row));
    else activate(a, Share<ALIGNED>(a, row));
}

extern "C" __global__ void __launch_bounds__(THREADS, sizeof(REAL) == 4 ? 3 : 2) attend(const __grid_constant__ Arguments a) {
    if (a.aligned) compute<true>(a);
    else compute<false>(a);
}

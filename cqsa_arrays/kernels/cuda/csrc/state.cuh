// The last step of a launch: merge each row's statistics into its state, or finish the row.
//
// For each row, a kernel calls `end_of_row`, which writes m and l, or lse, and returns two factors. `end_element` or
// `end_elements` then combines each element of acc with these:  acc' = old_factor * acc + new_factor * accumulated.
//
// A state is stored with l near 1, by moving its base m. Thus acc is a mean of values and no larger than they are,
// whereas a sum of many large values could overflow. The rounding errors of m and l are folded into the factors, so a
// merge rounds acc once and adds no other error to acc / l.
#pragma once
#include "element.cuh"

__device__ __forceinline__ float negative_infinity(float) { return __int_as_float(0xff800000); }
__device__ __forceinline__ double negative_infinity(double) { return __longlong_as_double(0xfff0000000000000ll); }
__device__ __forceinline__ float exp_of(float x) { return expf(x); }
__device__ __forceinline__ double exp_of(double x) { return exp(x); }
__device__ __forceinline__ float log_of(float x) { return logf(x); }
__device__ __forceinline__ double log_of(double x) { return log(x); }
// A rounded product: neither compiler nor assembler fuses it with an addition.
__device__ __forceinline__ float multiply_by(float a, float b) { return __fmul_rn(a, b); }
__device__ __forceinline__ double multiply_by(double a, double b) { return __dmul_rn(a, b); }

// The amount that was subtracted from a row's scores, in natural units: high + low.
// Usually `low` is 0. But a large score would absorb a small offset, and m could not hold their sum. In that case
// `high` is the score, rounded to the type of the state, and `low` is the offset.
struct Base {
    double high, low;
};

// The base  scale * product + offset.
template <typename REAL>
__device__ __forceinline__ Base base_of(double scale, REAL product, double offset) {
    REAL score = multiply_by(product, REAL(scale));
    if (fabs(score) >= REAL(0x1p14) && isfinite(offset)) return {score, offset};
    return {fma(scale, double(product), offset), 0};
}

// How to combine the elements of a row. If the row is finished, both factors include 1 / l.
struct RowEnd {
    double old_factor;  // for acc of the state
    double new_factor;  // for the sums of this launch
    bool has_old;       // the row saw a key in an earlier launch
    bool has_new;       // the row saw a key in this launch
    bool skip;          // the state stays unchanged, bit for bit
};

// Finish a row whose weights sum to `l` on the base `m`: divide the factors of `end` by `l`, and store the lse.
template <typename REAL>
__device__ __forceinline__ void finish_row(
    const Call& call, const Place& place, int64 row, RowEnd& end, double m, double l, bool writer) {
    bool saw_keys = end.has_old || end.has_new;
    double inverse = saw_keys ? 1 / l : 0;
    end.old_factor *= inverse;
    end.new_factor *= inverse;
    if (!writer || !call.lse) return;
    int64 index = element_of(call.lse_strides, place, row);
    static_cast<REAL*>(call.lse)[index] = saw_keys ? REAL(m + double(log_of(REAL(l)))) : negative_infinity(REAL(0));
}

// Merge or finish the statistics of one row, and return the factors for its elements. All 32 lanes must call.
//
//   base       the amount that was subtracted from the row's scores, in natural units
//   sum        the sum of its weights; a row without any weight above 0 has base = -inf and sum = 0
//   exists     false for a row past the end of the launch
//   writer     true in exactly one of the threads that share the row
//   block_lse  if not null, receives the row's log-sum-exp, at the row's index in the block
template <typename REAL>
__device__ RowEnd end_of_row(
    const Call& call, const Place& place, int64 row, Base base, double sum, bool exists, bool writer,
    double* block_lse = nullptr) {
    const double minus_infinity = negative_infinity(0.0);
    double m_old = minus_infinity;
    double l_old = 0;
    int64 index = state_element_of(call, call.stat_strides, place, row);
    // Read the state, unless there is none, or the launch is `fresh` and its state not yet initialised.
    if (call.m && exists && !call.fresh) {
        m_old = static_cast<REAL*>(call.m)[index];
        l_old = static_cast<REAL*>(call.l)[index];
    }
    __syncwarp();  // all threads of the row must read m and l before its writer changes them
    if (base.high == minus_infinity && sum > 0) sum = 0;  // the products were finite, but the scaled scores are -inf
    // Whether the row saw a key in earlier launches, and in this one.
    const bool has_old = !(m_old == minus_infinity && l_old == 0);
    const bool has_new = !(base.high == minus_infinity && sum == 0);
    RowEnd end = {/*old_factor=*/1, /*new_factor=*/1, has_old, has_new, /*skip=*/false};

    // Bring the state and this launch to a common base m. Without an old state, the factors stay 1, except in two
    // cases: the base has a `low` part, which m cannot hold, or it is +inf, which must make the row NaN.
    double m = base.high;
    double l = sum;
    if (end.has_old || (end.has_new && (base.low != 0 || m == -minus_infinity))) {
        m = end.has_new && base.high > m_old ? base.high : m_old;
        end.old_factor = exp(m_old - m);
        end.new_factor = exp(base.high - m + base.low);
        l = l_old * end.old_factor + (end.has_new ? sum * end.new_factor : 0);
    }
    if (block_lse && writer) block_lse[row - place.row] = m + double(log_of(REAL(l)));
    if (call.out) {  // this launch finishes the rows, and writes no state
        finish_row<REAL>(call, place, row, end, m, l, writer);
        return end;
    }

    // Move m so that l is near 1, and fold the rounding of both into the factors.
    end.skip = !end.has_new && !call.fresh;  // without new keys, an initialised state stays as it is
    REAL m_new = REAL(m);
    REAL l_new = REAL(l);
    if (l > 0 && l <= 1.7976931348623157e308 && end.has_new) {  // an infinite or NaN sum is stored as it is
        m_new = REAL(m + log(l));
        double factor = exp(m - double(m_new));
        double l_exact = l * factor;
        l_new = REAL(l_exact);
        factor *= double(l_new) / l_exact;
        end.old_factor *= factor;
        end.new_factor *= factor;
    }
    if (writer && !end.skip) {
        static_cast<REAL*>(call.m)[index] = m_new;
        static_cast<REAL*>(call.l)[index] = l_new;
    }
    return end;
}

// The new value of one element, from the sum `accumulated` by this launch and the value `before` in the state.
// `before` is ignored if the state is empty. The result is rounded once.
template <typename REAL, typename TOTAL>
__device__ __forceinline__ REAL merge_element(const RowEnd& end, TOTAL accumulated, REAL before) {
    TOTAL new_term = end.has_new ? accumulated * TOTAL(end.new_factor) : TOTAL(0);
    return end.has_old ? REAL(fma(double(before), end.old_factor, end.has_new ? accumulated * end.new_factor : 0.0))
                       : REAL(new_term);
}

// Merge or finish one element, and store it. The row must exist.
template <typename REAL, typename TOTAL>
__device__ __forceinline__ void end_element(
    const Call& call, const Place& place, int64 row, int column, const RowEnd& end, TOTAL accumulated) {
    if (end.skip) return;
    REAL* acc = static_cast<REAL*>(call.acc);
    int64 index = state_element_of(call, call.acc_strides, place, row) + column;
    REAL value = merge_element<REAL, TOTAL>(end, accumulated, end.has_old ? acc[index] : REAL(0));
    if (call.out) {
        if (!end.has_old && !end.has_new) value = REAL(call.empty_value);
        store_element(call.out, call.out_kind, element_of(call.out_strides, place, row) + column, value);
    } else {
        acc[index] = value;
    }
}

// Where the elements of a row are stored.
struct Destination {
    void* array;  // `out`, or acc of the state
    int kind;     // its ElementKind
    int64 first;  // the index of the row's first element
};

template <typename REAL>
__device__ __forceinline__ Destination destination_of(const Call& call, const Place& place, int64 row) {
    if (call.out) return {call.out, call.out_kind, element_of(call.out_strides, place, row)};
    return {call.acc, sizeof(REAL) == 4 ? FLOAT32 : FLOAT64, state_element_of(call, call.acc_strides, place, row)};
}

// For n < COUNT, store  factor * value(n)  in column `column(n)` of the row that begins at index `first`.
// With PAIRED, this stores two elements at once if the row is aligned for that.
template <int KIND, int COUNT, bool PAIRED, typename REAL, typename Column, typename Value>
__device__ __forceinline__ void store_row(void* to, int64 first, int columns, REAL factor, Column column, Value value) {
    if constexpr (PAIRED && KIND != FLOAT64) {
        constexpr int PAIR_BYTES = KIND == FLOAT32 ? 8 : 4;
        if (columns % 2 == 0 && reinterpret_cast<int64>(element_at<KIND>(to, first)) % PAIR_BYTES == 0) {
#pragma unroll
            for (int n = 0; n < COUNT; n += 2)
                if (column(n) < columns)
                    store_pair<KIND>(to, first + column(n), value(n) * factor, value(n + 1) * factor);
            return;
        }
    }
#pragma unroll
    for (int n = 0; n < COUNT; ++n)
        if (column(n) < columns) store_as<KIND>(to, first + column(n), value(n) * factor);
}

// `end_element` for all elements of a row that a thread has in registers: `value(n)` is in column `column(n)`, for
// n < COUNT. The row must exist. PAIRED promises that each even n has an even column, and n + 1 the next column.
//
// This tests each condition once and lets the loads overlap. It takes a tenth of the instructions of a loop over
// `end_element`.
template <typename REAL, int COUNT, bool PAIRED = false, typename Column, typename Value>
__device__ __forceinline__ void end_elements(
    const Call& call, const Place& place, int64 row, const RowEnd& end, Column column, Value value) {
    if (end.skip) return;  // the row saw no key in this launch, and its state stays as it is
    const int64 acc_index = state_element_of(call, call.acc_strides, place, row);
    const int columns = call.value_dim;
    // Without an old state, the factor is applied while storing. Otherwise `merge_element` applies it.
    const REAL factor = end.has_old || !end.has_new ? REAL(1) : REAL(end.new_factor);
    if (!end.has_old && !end.has_new) {  // the row has seen no key in any launch
        const REAL empty = call.out ? REAL(call.empty_value) : REAL(0);
#pragma unroll
        for (int n = 0; n < COUNT; ++n) value(n) = empty;  // a weight of 0 times an infinite value may have left a NaN
    }
    if (end.has_old) {
        const REAL* before = static_cast<const REAL*>(call.acc) + acc_index;
#pragma unroll
        for (int n = 0; n < COUNT; ++n)
            if (column(n) < columns) value(n) = merge_element<REAL, REAL>(end, value(n), before[column(n)]);
    }
    const auto [to, kind, first] = destination_of<REAL>(call, place, row);  // the output, or acc of the state
    switch (kind) {
        case FLOAT16: return store_row<FLOAT16, COUNT, PAIRED>(to, first, columns, factor, column, value);
        case BFLOAT16: return store_row<BFLOAT16, COUNT, PAIRED>(to, first, columns, factor, column, value);
        case FLOAT32: return store_row<FLOAT32, COUNT, PAIRED>(to, first, columns, factor, column, value);
        default: return store_row<FLOAT64, COUNT, PAIRED>(to, first, columns, factor, column, value);
    }
}

// Instructions in which each lane works alone, named <operation>_<type>.
// The type "ftz" is f32 with subnormal numbers flushed to zero. Approximate instructions are rounded correctly.

#define CAST(from, to, value) ((union { from given; to wanted; }){value}.wanted)

static inline u32 flush(u32 bits) { return bits & 0x7F800000 ? bits : bits & 0x80000000; }

static inline float from_f16(u16 bits) {
    u32 magnitude = (bits & 0x7FFF) << 13, exponent = bits & 0x7C00;
    u32 subnormal = CAST(float, u32, (bits & 0x3FF) * 0x1p-24f);
    u32 wide = exponent == 0x7C00 ? magnitude | 0x7F800000 : exponent ? magnitude + (112 << 23) : subnormal;
    return CAST(u32, float, wide | (u32)(bits & 0x8000) << 16);
}

// Round to the nearest 16-bit number with `digits` bits of fraction; ties go to even.
static inline u64 narrow(double value, int digits) {
    u64 bias = (1 << (14 - digits)) - 1, infinity = (2 * bias + 1) << digits, bits = CAST(double, u64, value);
    u64 smallest = 1024 - bias, exponent = bits >> 52 & 0x7FF;
    if (value != value) return 0x7FFF;
    if (exponent > 1023 + bias) return bits >> 63 << 15 | infinity;
    if (exponent < smallest) exponent = smallest;
    u64 rounder = (exponent + 52 - digits) << 52;  // its last bit is worth the last bit of the result
    u64 units = CAST(double, u64, fabs(value) + CAST(u64, double, rounder)) - rounder;
    return bits >> 63 << 15 | (((exponent - smallest) << digits) + units);
}

#define from_bf16(bits) CAST(u32, float, (u32)(bits) << 16)
#define from_f32(bits) CAST(u32, float, bits)
#define from_ftz(bits) CAST(u32, float, flush(bits))
#define from_f64(bits) CAST(u64, double, bits)
#define to_f16(value) narrow(value, 10)
#define to_bf16(value) narrow(value, 7)
#define to_f32(value) CAST(float, u32, value)
#define to_ftz(value) flush(CAST(float, u32, value))
#define to_f64(value) CAST(double, u64, value)

// `result` is an expression of the operands a, b, c, which `read` converts, and of the raw bits of the fourth, d.
#define LANEWISE(name, read, result)                                                        \
    void name(u64 *to, const u64 *as, const u64 *bs, const u64 *cs, const u64 *ds) {        \
        _Pragma("omp simd") REPEAT(lane, 32) {                                              \
            __typeof__(read(0)) a = read(as[lane]), b = read(bs[lane]), c = read(cs[lane]); \
            u64 d = ds[lane];                                                               \
            to[lane] = result;                                                              \
        }                                                                                   \
    }

// ---- the same for integers of any width

static inline u64 permute(u64 bytes, u32 selector) {
    u64 result = 0;
    REPEAT(place, 4) {
        u32 choice = selector >> 4 * place, byte = bytes >> 8 * (choice & 7) & 255;
        result |= (choice & 8 ? (byte >> 7) * 255 : byte) << 8 * place;
    }
    return result;
}

static inline u64 shift_left(u64 value, u32 by) { return by < 64 ? value << by : 0; }
static inline u64 field(u8 first, u8 length) { return shift_left(shift_left(1, length) - 1, first); }

LANEWISE(mov, (u64), a)
LANEWISE(selp, (u64), c & 1 ? a : b)
LANEWISE(add_int, (u64), a + b)
LANEWISE(sub_int, (u64), a - b)
LANEWISE(mul_int, (u64), a * b)
LANEWISE(mad_int, (u64), a * b + c)
LANEWISE(neg_int, (u64), -a)
LANEWISE(and_int, (u64), a & b)
LANEWISE(or_int, (u64), a | b)
LANEWISE(xor_int, (u64), a ^ b)
LANEWISE(not_int, (u64), ~a)
LANEWISE(shl_int, (u64), shift_left(a, b))
LANEWISE(bfi_int, (u64), (b & ~field(c, d)) | (shift_left(a, (u8)c) & field(c, d)))
LANEWISE(shf_l_wrap_u32, (u32), (a | (u64)b << 32) << (c & 31) >> 32)
LANEWISE(shf_r_wrap_u32, (u32), (a | (u64)b << 32) >> (c & 31))
LANEWISE(prmt_int, (u32), permute(a | (u64)b << 32, c))

// ---- by type. The assembler makes all comparisons from these three; d negates one.

#define COMPARISONS(type, read)             \
    LANEWISE(eq_##type, read, (a == b) ^ d) \
    LANEWISE(lt_##type, read, (a < b) ^ d)  \
    LANEWISE(le_##type, read, (a <= b) ^ d)

#define INTEGER(type, wide, least, greatest)                                                                \
    COMPARISONS(type, (type))                                                                               \
    LANEWISE(widen_##type, (type), a)                                                                       \
    LANEWISE(narrow_##type, from_f64, a != a ? 0 : a <= least ? least : a >= greatest ? greatest : (type)a) \
    LANEWISE(min_##type, (type), a < b ? a : b)                                                             \
    LANEWISE(max_##type, (type), a > b ? a : b)                                                             \
    LANEWISE(abs_##type, (type), a < 0 ? -a : a)                                                            \
    LANEWISE(shr_##type, (u64), (u32)b < 64 ? (wide)(type)a >> (u32)b : -((type)a < 0))                     \
    LANEWISE(div_##type, (type), b ? (wide)a / b : -1)                                                      \
    LANEWISE(rem_##type, (type), b ? (wide)a % b : -1)                                                      \
    LANEWISE(mul_wide_##type, (type), (wide)a * b)                                                          \
    LANEWISE(mul_hi_##type, (type), (wide)a * b >> 8 * sizeof a)

INTEGER(s16, s64, INT16_MIN, INT16_MAX)
INTEGER(s32, s64, INT32_MIN, INT32_MAX)
INTEGER(s64, __int128, INT64_MIN, INT64_MAX)
INTEGER(u16, u64, 0, UINT16_MAX)
INTEGER(u32, u64, 0, UINT32_MAX)
INTEGER(u64, unsigned __int128, 0, UINT64_MAX)
LANEWISE(widen_s8, (s8), a)
LANEWISE(widen_u8, (u8), a)
LANEWISE(popc_u32, (u32), __builtin_popcount(a))
LANEWISE(clz_u32, (u32), a ? __builtin_clz(a) : 32)
LANEWISE(bfe_u32, (u32), (a & field(b, c)) >> (b & 63))

#define MINIMUM(a, b) (a < b || b != b ? a : b)
#define REAL(name, type, result) LANEWISE(name##_##type, from_##type, to_##type(result))
#define CONVERSIONS(type)                          \
    LANEWISE(widen_##type, from_##type, to_f64(a)) \
    LANEWISE(narrow_##type, from_f64, to_##type(a))

#define REAL_COMPARISONS(type)                                \
    COMPARISONS(type, from_##type)                            \
    LANEWISE(ne_##type, from_##type, ((a < b) | (a > b)) ^ d) \
    LANEWISE(nan_##type, from_##type, isunordered(a, b) ^ d)

#define FLOATING(type, f)                                     \
    REAL_COMPARISONS(type)                                    \
    CONVERSIONS(type)                                         \
    LANEWISE(s64_to_##type, (s64), to_##type(a))              \
    LANEWISE(u64_to_##type, (u64), to_##type(a))              \
    REAL(add, type, a + b)                                    \
    REAL(sub, type, a - b)                                    \
    REAL(mul, type, a * b)                                    \
    REAL(div, type, a / b)                                    \
    REAL(fma, type, fma##f(a, b, c))                          \
    REAL(neg, type, -a)                                       \
    REAL(abs, type, fabs##f(a))                               \
    REAL(copysign, type, copysign##f(b, a))                   \
    REAL(min, type, MINIMUM(a, b))                            \
    REAL(max, type, a > b || b != b ? a : b)                  \
    REAL(min_NaN, type, a < b || a != a ? a : b)              \
    REAL(max_NaN, type, a > b || a != a ? a : b)              \
    REAL(rcp, type, 1 / a)                                    \
    REAL(sqrt, type, sqrt##f(a))                              \
    REAL(rsqrt, type, 1 / sqrt(a))                            \
    REAL(ex2, type, exp2(a))                                  \
    REAL(lg2, type, log2(a))

FLOATING(f32, f)
FLOATING(ftz, f)
FLOATING(f64, )
CONVERSIONS(f16)
CONVERSIONS(bf16)
REAL_COMPARISONS(f16)
REAL_COMPARISONS(bf16)

static inline float round_down(double exact) { return (float)exact > exact ? nextafterf(exact, -INFINITY) : exact; }
static inline float round_to_zero(double exact) { return copysignf(round_down(fabs(exact)), exact); }
static inline u64 min_halves(u16 a, u16 b) { return to_f16(MINIMUM(from_f16(a), from_f16(b))); }

REAL(fma_rm, ftz, round_down((double)a * b + c))
REAL(add_rz, ftz, round_to_zero((double)a + b))
REAL(rni, f64, rint(a))
REAL(rzi, f64, trunc(a))
REAL(rmi, f64, floor(a))
REAL(rpi, f64, ceil(a))
REAL(sat, f64, a > 1 ? 1 : a > 0 ? a : 0)
LANEWISE(rcp_approx_f64, from_f64, to_f64(1 / a) >> 32 << 32)
LANEWISE(min_f16x2, (u32), min_halves(a >> 16, b >> 16) << 16 | min_halves(a, b))
LANEWISE(pack_f16x2, from_f32, to_f16(a) << 16 | to_f16(b))
LANEWISE(pack_bf16x2, from_f32, to_bf16(a) << 16 | to_bf16(b))

// Loads, stores and conversions of the four element types. float16 and bfloat16 are handled as 16-bit integers.
#pragma once
#include "call.cuh"

typedef unsigned short uint16;

__device__ __forceinline__ float half_to_float(uint16 bits) {
    float value;
    asm("cvt.f32.f16 %0, %1;" : "=f"(value) : "h"(bits));
    return value;
}
__device__ __forceinline__ float bfloat_to_float(uint16 bits) { return __uint_as_float(uint32(bits) << 16); }

__device__ __forceinline__ uint16 float_to_half(float value) {
    uint16 bits;
    asm("cvt.rn.f16.f32 %0, %1;" : "=h"(bits) : "f"(value));
    return bits;
}
__device__ __forceinline__ uint16 float_to_bfloat(float value) {
#if __CUDA_ARCH__ >= 800
    uint16 bits;
    asm("cvt.rn.bf16.f32 %0, %1;" : "=h"(bits) : "f"(value));
    return bits;
#else  // round to nearest, ties to even
    const uint32 bits = __float_as_uint(value);
    return value != value ? 0x7fff : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
#endif
}

// Load element `index` of an array of KIND, converted to REAL.
template <int KIND, typename REAL>
__device__ __forceinline__ REAL load_element(const void* array, int64 index) {
    if (KIND == FLOAT16) return half_to_float(static_cast<const uint16*>(array)[index]);
    if (KIND == BFLOAT16) return bfloat_to_float(static_cast<const uint16*>(array)[index]);
    if (KIND == FLOAT32) return static_cast<const float*>(array)[index];
    return static_cast<const double*>(array)[index];
}

// `load_element` for an ElementKind that is known only at run time.
template <typename REAL>
__device__ __forceinline__ REAL load_element(const void* array, int kind, int64 index) {
    switch (kind) {
        case FLOAT16: return load_element<FLOAT16, REAL>(array, index);
        case BFLOAT16: return load_element<BFLOAT16, REAL>(array, index);
        case FLOAT32: return load_element<FLOAT32, REAL>(array, index);
        default: return load_element<FLOAT64, REAL>(array, index);
    }
}

// The address of element `index`.
template <int KIND>
__device__ __forceinline__ const void* element_at(const void* array, int64 index) {
    constexpr int SIZE = KIND <= BFLOAT16 ? 2 : KIND == FLOAT32 ? 4 : 8;  // bytes
    return static_cast<const char*>(array) + index * SIZE;
}

// Store `value` as element `index` of an array of KIND, rounded once.
template <int KIND, typename REAL>
__device__ __forceinline__ void store_as(void* array, int64 index, REAL value) {
    if (KIND == FLOAT16) static_cast<uint16*>(array)[index] = float_to_half(value);
    if (KIND == BFLOAT16) static_cast<uint16*>(array)[index] = float_to_bfloat(value);
    if (KIND == FLOAT32) static_cast<float*>(array)[index] = value;
    if (KIND == FLOAT64) static_cast<double*>(array)[index] = value;
}

// Store two adjacent elements in one access. The address must be a multiple of their combined size.
template <int KIND>
__device__ __forceinline__ void store_pair(void* array, int64 index, float low, float high) {
    uint32 both;
    if (KIND == FLOAT16) asm("cvt.rn.f16x2.f32 %0, %1, %2;" : "=r"(both) : "f"(high), "f"(low));
    if (KIND == BFLOAT16) asm("cvt.rn.bf16x2.f32 %0, %1, %2;" : "=r"(both) : "f"(high), "f"(low));
    if (KIND <= BFLOAT16) *reinterpret_cast<uint32*>(static_cast<uint16*>(array) + index) = both;
    if (KIND == FLOAT32) *reinterpret_cast<float2*>(static_cast<float*>(array) + index) = {low, high};
}

// `store_as` for an ElementKind that is known only at run time.
template <typename REAL>
__device__ __forceinline__ void store_element(void* array, int kind, int64 index, REAL value) {
    switch (kind) {
        case FLOAT16: return store_as<FLOAT16>(array, index, value);
        case BFLOAT16: return store_as<BFLOAT16>(array, index, value);
        case FLOAT32: return store_as<FLOAT32>(array, index, value);
        default: return store_as<FLOAT64>(array, index, value);
    }
}

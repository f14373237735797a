// A warp's product of two fragments of 16-bit elements. Turing supports only float16, in two steps of depth 8.
//
// Source: PTX ISA, "Matrix fragments for mma.m16n8k16".
#pragma once
#include "element.cuh"

// sum (16 x 8) += a (16 x 16) b (16 x 8). Each lane passes its share of the matrices. A register of `a` or `b` holds
// two elements of KIND, FLOAT16 or BFLOAT16.
template <int KIND = ELEMENT>
__device__ __forceinline__ void multiply(float (&sum)[4], const uint32 (&a)[4], uint32 b0, uint32 b1) {
#if __CUDA_ARCH__ >= 800
    if (KIND == FLOAT16) {
        asm("mma.sync.aligned.m16n8k16.row.col.f32.f16.f16.f32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
            : "+f"(sum[0]), "+f"(sum[1]), "+f"(sum[2]), "+f"(sum[3])
            : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b0), "r"(b1));
    } else {
        asm("mma.sync.aligned.m16n8k16.row.col.f32.bf16.bf16.f32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
            : "+f"(sum[0]), "+f"(sum[1]), "+f"(sum[2]), "+f"(sum[3])
            : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b0), "r"(b1));
    }
#else  // Turing
    static_assert(KIND == FLOAT16, "the host chooses plain arithmetic");
#pragma unroll
    for (int half = 0; half < 2; ++half)
        asm("mma.sync.aligned.m16n8k8.row.col.f32.f16.f16.f32 {%0,%1,%2,%3}, {%4,%5}, {%6}, {%0,%1,%2,%3};"
            : "+f"(sum[0]), "+f"(sum[1]), "+f"(sum[2]), "+f"(sum[3])
            : "r"(a[2 * half]), "r"(a[2 * half + 1]), "r"(half ? b1 : b0));
#endif
}

// Round two numbers to 16 bits, and pack them into one register.
template <int KIND = ELEMENT>
__device__ __forceinline__ uint32 pack_pair(float low, float high) {
    uint32 both;
#if __CUDA_ARCH__ >= 800
    if (KIND == FLOAT16) {
        asm("cvt.rn.f16x2.f32 %0, %1, %2;" : "=r"(both) : "f"(high), "f"(low));
    } else {
        asm("cvt.rn.bf16x2.f32 %0, %1, %2;" : "=r"(both) : "f"(high), "f"(low));
    }
#else
    asm("mov.b32 %0, {%1, %2};" : "=r"(both) : "h"(float_to_half(low)), "h"(float_to_half(high)));
#endif
    return both;
}

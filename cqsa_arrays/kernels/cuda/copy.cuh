// Reads from global memory, 16 bytes at a time: to registers, or to shared memory, asynchronously where arrays allow it.
#pragma once
#include "element.cuh"

__device__ __forceinline__ uint32 shared_address(const void* pointer) {
    return static_cast<uint32>(__cvta_generic_to_shared(pointer));
}

// 16 bytes that are read once, or zeros.
__device__ __forceinline__ uint4 word_at(const void* from, bool wanted) {
    uint4 word = {0, 0, 0, 0};
    if (wanted)
        asm volatile("ld.global.nc.L1::no_allocate.L2::128B.v4.u32 {%0, %1, %2, %3}, [%4];"
                     : "=r"(word.x), "=r"(word.y), "=r"(word.z), "=r"(word.w)
                     : "l"(from));
    return word;
}

#if __CUDA_ARCH__ >= 800
// 16 bytes, or zeros where `wanted` is false; L2 only, for tiles are read once by each block.
__device__ __forceinline__ void copy_word(uint32 to, const void* from, bool wanted) {
    asm volatile("cp.async.cg.shared.global [%0], [%1], 16, %2;" ::"r"(to), "l"(from), "r"(wanted ? 16 : 0));
}
template <typename T>
__device__ __forceinline__ void copy_number(T* to, const T* from) {
    asm volatile("cp.async.ca.shared.global [%0], [%1], %2;" ::"r"(shared_address(to)), "l"(from), "n"(sizeof(T)));
}
__device__ __forceinline__ void copies_issued() { asm volatile("cp.async.commit_group;" ::: "memory"); }
__device__ __forceinline__ void copies_arrived() { asm volatile("cp.async.wait_group 0;" ::: "memory"); }
#else  // Turing copies through registers
__device__ __forceinline__ void copy_word(uint32 to, const void* from, bool wanted) {
    *static_cast<uint4*>(__cvta_shared_to_generic(to)) = wanted ? __ldg(static_cast<const uint4*>(from)) : uint4{0, 0, 0, 0};
}
template <typename T>
__device__ __forceinline__ void copy_number(T* to, const T* from) { *to = *from; }
__device__ __forceinline__ void copies_issued() {}
__device__ __forceinline__ void copies_arrived() {}
#endif

// ROWS rows of `columns` ELEMENTs, the first at `from`, `stride` elements apart, to rows of WIDTH elements PITCH elements
// apart in shared memory. Rows from `count` on and columns from `columns` on become zero. By THREADS threads, of which
// this is number `thread`. A rare copy is not UNROLLED, which would take registers from the loop around it.
template <int ROWS, int WIDTH, int PITCH, int THREADS, bool UNROLLED = true, typename ELEMENT_TYPE>
__device__ __forceinline__ void copy_rows(
    ELEMENT_TYPE* to, const ELEMENT_TYPE* from, int64 stride, int count, int columns, bool aligned, uint32 thread = threadIdx.x) {
    constexpr int WORD = 16 / sizeof(ELEMENT_TYPE), WORDS = WIDTH / WORD;
    if (aligned) {
        static_assert(PITCH % WORD == 0, "rows begin with a word");
        constexpr int PASSES = (ROWS * WORDS + THREADS - 1) / THREADS;
#pragma unroll UNROLLED ? PASSES : 1
        for (int i = 0; i < PASSES; ++i) {
            int word = thread + i * THREADS, row = word / WORDS, column = word % WORDS * WORD;
            if (ROWS * WORDS % THREADS != 0 && word >= ROWS * WORDS) break;
            bool wanted = row < count && column < columns;
            copy_word(shared_address(to + row * PITCH + column), wanted ? from + row * stride + column : from, wanted);
        }
    } else {
#pragma unroll 1
        for (int i = thread; i < ROWS * WIDTH; i += THREADS) {
            int row = i / WIDTH, column = i % WIDTH;
            to[row * PITCH + column] = row < count && column < columns ? from[row * stride + column] : ELEMENT_TYPE(0);
        }
    }
}

// Start to copy the ROWS queries of a block in that way.
template <int ROWS, int WIDTH, int PITCH, int THREADS, typename ELEMENT_TYPE>
__device__ __forceinline__ void copy_queries(ELEMENT_TYPE* to, const Call& call, const Place& block) {
    copy_rows<ROWS, WIDTH, PITCH, THREADS>(
        to, static_cast<const ELEMENT_TYPE*>(call.queries) + element_of(call.query_strides, block, block.row),
        call.query_strides.token, int(least(call.query_tokens - block.row, ROWS)), call.head_dim, call.aligned);
    copies_issued();
}

// Copies from global memory to registers or shared memory: in 16-byte words and asynchronously, where that is possible.
#pragma once
#include "element.cuh"

__device__ __forceinline__ uint32 shared_address(const void* pointer) {
    return static_cast<uint32>(__cvta_generic_to_shared(pointer));
}

// Load 16 bytes that are read only once. Return zeros if they are not `wanted`.
__device__ __forceinline__ uint4 load_word(const void* from, bool wanted) {
    uint4 word = {0, 0, 0, 0};
    if (wanted)
        asm volatile("ld.global.nc.L1::no_allocate.L2::128B.v4.u32 {%0, %1, %2, %3}, [%4];"
                     : "=r"(word.x), "=r"(word.y), "=r"(word.z), "=r"(word.w)
                     : "l"(from));
    return word;
}

#if __CUDA_ARCH__ >= 800
// Start to copy 16 bytes to shared memory, or zeros if they are not `wanted`.
// They are cached in L2 only, because each block reads a tile once.
__device__ __forceinline__ void copy_word(uint32 to, const void* from, bool wanted) {
    asm volatile("cp.async.cg.shared.global [%0], [%1], 16, %2;" ::"r"(to), "l"(from), "r"(wanted ? 16 : 0));
}
template <typename T>
__device__ __forceinline__ void copy_number(T* to, const T* from) {
    asm volatile("cp.async.ca.shared.global [%0], [%1], %2;" ::"r"(shared_address(to)), "l"(from), "n"(sizeof(T)));
}
// Close the group of copies that this thread has started.
__device__ __forceinline__ void commit_copies() { asm volatile("cp.async.commit_group;" ::: "memory"); }
// Wait for all closed groups of this thread's copies.
__device__ __forceinline__ void wait_for_copies() { asm volatile("cp.async.wait_group 0;" ::: "memory"); }
#else  // Turing has no asynchronous copies, so it copies through registers
__device__ __forceinline__ void copy_word(uint32 to, const void* from, bool wanted) {
    *static_cast<uint4*>(__cvta_shared_to_generic(to)) =
        wanted ? __ldg(static_cast<const uint4*>(from)) : uint4{0, 0, 0, 0};
}
template <typename T>
__device__ __forceinline__ void copy_number(T* to, const T* from) { *to = *from; }
__device__ __forceinline__ void commit_copies() {}
__device__ __forceinline__ void wait_for_copies() {}
#endif

// Start to copy `count` rows of `columns` elements, `stride` elements apart, to a tile in shared memory.
//
// The tile has ROWS rows of WIDTH elements, PITCH elements apart. The rest of it is filled with zeros. THREADS threads
// call this, and `thread` is the caller's index among them. Pass UNROLLED = false for a rare copy, because unrolling
// takes registers from the loop around it.
//
// If the rows are `aligned` to 16 bytes, the copy is asynchronous. Otherwise it goes element by element, at once.
template <int ROWS, int WIDTH, int PITCH, int THREADS, bool UNROLLED = true, typename ELEMENT_TYPE>
__device__ __forceinline__ void copy_rows(
    ELEMENT_TYPE* to, const ELEMENT_TYPE* from, int64 stride, int count, int columns, bool aligned,
    uint32 thread = threadIdx.x) {
    constexpr int WORD = 16 / sizeof(ELEMENT_TYPE);  // elements in a 16-byte word
    constexpr int WORDS = WIDTH / WORD;              // words in a row
    if (aligned) {
        static_assert(PITCH % WORD == 0, "rows begin with a word");
        constexpr int PASSES = (ROWS * WORDS + THREADS - 1) / THREADS;
#pragma unroll UNROLLED ? PASSES : 1
        for (int i = 0; i < PASSES; ++i) {
            int word = thread + i * THREADS;
            int row = word / WORDS;
            int column = word % WORDS * WORD;
            if (ROWS * WORDS % THREADS != 0 && word >= ROWS * WORDS) break;  // the last pass may be incomplete
            bool wanted = row < count && column < columns;  // otherwise `copy_word` writes zeros
            copy_word(
                shared_address(to + row * PITCH + column), wanted ? from + row * stride + column : from, wanted);
        }
    } else {
#pragma unroll 1
        for (int i = thread; i < ROWS * WIDTH; i += THREADS) {
            int row = i / WIDTH;
            int column = i % WIDTH;
            to[row * PITCH + column] =
                row < count && column < columns ? from[row * stride + column] : ELEMENT_TYPE(0);
        }
    }
}

// Start to copy the ROWS queries of a block with `copy_rows`.
template <int ROWS, int WIDTH, int PITCH, int THREADS, typename ELEMENT_TYPE>
__device__ __forceinline__ void copy_queries(ELEMENT_TYPE* to, const Call& call, const Place& block) {
    copy_rows<ROWS, WIDTH, PITCH, THREADS>(
        to, static_cast<const ELEMENT_TYPE*>(call.queries) + element_of(call.query_strides, block, block.row),
        call.query_strides.token, int(min64(call.query_tokens - block.row, ROWS)), call.head_dim, call.aligned);
    commit_copies();
}

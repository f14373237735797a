// A vector in shared memory, which is read by words of 16 bytes.
#pragma once
#include "plain.cuh"

constexpr int WORD = 16 / sizeof(REAL);

template <int WIDTH>
__device__ __forceinline__ void load_vector(REAL (&to)[WIDTH], const REAL* from) {
#pragma unroll
    for (int word = 0; word < WIDTH; word += WORD) {
        struct alignas(16) Word {
            REAL at[WORD];
        } read = *reinterpret_cast<const Word*>(from + word);
#pragma unroll
        for (int e = 0; e < WORD; ++e)
            if (word + e < WIDTH) to[word + e] = read.at[e];
    }
}

// PACK consecutive elements in their stored format, which a thread reads or writes in few accesses.
#pragma once
#include "element.cuh"

typedef ARITHMETIC REAL;
constexpr int PACK = ELEMENT <= BFLOAT16 ? 8 : 4;

template <int KIND>
struct Pack {
    static constexpr int SIZE = KIND <= BFLOAT16 ? 2 : KIND == FLOAT32 ? 4 : 8;  // bytes of an element
    static constexpr int WORDS = PACK * SIZE / 4;
    uint32 words[WORDS];

    __device__ __forceinline__ REAL operator[](int i) const {
        if constexpr (KIND == FLOAT16) {
            return half_to_float(uint16(words[i / 2] >> i % 2 * 16));
        } else if constexpr (KIND == BFLOAT16) {
            return __uint_as_float(i % 2 ? words[i / 2] & 0xffff0000 : words[i / 2] << 16);
        } else if constexpr (KIND == FLOAT32) {
            return __uint_as_float(words[i]);
        } else {
            return __hiloint2double(words[2 * i + 1], words[2 * i]);
        }
    }

    // Round `numbers` to KIND.
    __device__ __forceinline__ static Pack of(const REAL (&numbers)[PACK]) {
        Pack pack;
#pragma unroll
        for (int i = 0; i < WORDS; ++i) {
            if constexpr (KIND == FLOAT16) {
                pack.words[i] = float_to_half(numbers[2 * i]) | uint32(float_to_half(numbers[2 * i + 1])) << 16;
            } else if constexpr (KIND == BFLOAT16) {
                pack.words[i] = float_to_bfloat(numbers[2 * i]) | uint32(float_to_bfloat(numbers[2 * i + 1])) << 16;
            } else if constexpr (KIND == FLOAT32) {
                pack.words[i] = __float_as_uint(numbers[i]);
            } else {
                pack.words[i] = i % 2 ? __double2hiint(numbers[i / 2]) : __double2loint(numbers[i / 2]);
            }
        }
        return pack;
    }

    // Read or write a pack at element `index` of `array`. That address must be a multiple of 16 bytes, or of the size
    // of the pack if it is smaller.
    __device__ __forceinline__ static Pack read(const void* array, int64 index) {
        static_assert(WORDS % 4 == 0, "inputs are no narrower than ELEMENT");
        Pack pack;
#pragma unroll
        for (int i = 0; i < WORDS; i += 4) {
            const uint4 word = static_cast<const uint4*>(element_at<KIND>(array, index))[i / 4];
            pack.words[i] = word.x;
            pack.words[i + 1] = word.y;
            pack.words[i + 2] = word.z;
            pack.words[i + 3] = word.w;
        }
        return pack;
    }
    __device__ __forceinline__ void write(void* array, int64 index) const {
        void* to = static_cast<char*>(array) + index * SIZE;
        if constexpr (WORDS == 2) *static_cast<uint2*>(to) = {words[0], words[1]};
#pragma unroll
        for (int i = 0; i + 4 <= WORDS; i += 4)
            static_cast<uint4*>(to)[i / 4] = {words[i], words[i + 1], words[i + 2], words[i + 3]};
    }

    // Read the first `count` elements one by one, element i from `index_of(i)`. The others are zero.
    template <typename IndexOf>
    __device__ __forceinline__ static Pack gather(const void* array, int count, IndexOf index_of) {
        Pack pack = {};
#pragma unroll
        for (int i = 0; i < PACK; ++i) {
            if (i >= count) break;
            const void* from = element_at<KIND>(array, index_of(i));
            if constexpr (SIZE == 2) pack.words[i / 2] |= uint32(*static_cast<const uint16*>(from)) << i % 2 * 16;
#pragma unroll
            for (int j = 0; j < SIZE / 4; ++j) pack.words[i * SIZE / 4 + j] = static_cast<const uint32*>(from)[j];
        }
        return pack;
    }
};

// Copies of tiles by the tensor memory accelerator (TMA) of compute capability 9.0. tensor_maps.py makes their maps.
//
// One map serves all pieces, heads and batch entries of an operand. Its axes are (column, token, run). A run is the
// tokens of one head in one piece, and the third axis counts in steps of 2^shift bytes where it ends:
//
//   token   0                                 tokens
//           |. . . . .[ a short piece        ]| zeros     so what lies behind a piece is beyond the map,
//           [ the longest piece              ]| zeros     and is never read
//
// Columns beyond the vectors are zeros, too. Source: PTX ISA, "cp.async.bulk.tensor".
#pragma once
#include "wgmma.cuh"

struct alignas(64) TensorMap {
    char descriptor[128];  // CUtensorMap, for boxes of ATOM columns with the 128-byte swizzle
    int64 lowest_end;      // the address at which run 0 ends
    int tokens, shift;
};

struct TensorMaps {
    TensorMap queries, keys, values;
};

// Starts to copy TOKENS tokens from `offset` on, of the `tokens` that `first` has for the head of `block`. `barrier`
// completes its phase when they have arrived. For one thread.
template <int ATOMS, int TOKENS>
__device__ __forceinline__ void copy_tile(
    uint16 (&to)[ATOMS][TOKENS][ATOM], const TensorMap& map, const void* first, const Strides& strides, const Place& block,
    int tokens, int offset, uint32 barrier) {
    const int64 end = reinterpret_cast<int64>(first) + 2 * element_of(strides, block, tokens);
    const int token = map.tokens - tokens + offset, run = int((end - map.lowest_end) >> map.shift);
    asm volatile("mbarrier.arrive.expect_tx.shared.b64 _, [%0], %1;" ::"r"(barrier), "n"(int(sizeof(to))) : "memory");
#pragma unroll
    for (int atom = 0; atom < ATOMS; ++atom)
        asm volatile("cp.async.bulk.tensor.3d.shared::cluster.global.mbarrier::complete_tx::bytes [%0], [%1, {%2, %3, %4}], [%5];"
                     :
                     : "r"(shared_address(to[atom])), "l"(&map), "r"(atom * ATOM), "r"(token), "r"(run), "r"(barrier)
                     : "memory");
}

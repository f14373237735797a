// Warpgroup products (wgmma) and their barriers (mbarrier), for compute capability 9.0.
//
// Matrices are stored in shared memory as atoms of 64 columns. An atom begins at a multiple of 1024 bytes, and has rows
// of 128 bytes. The 16-byte word w of row r is stored at position w ^ (r % 8), the "128-byte swizzle".
// Sources: PTX ISA, "Asynchronous warpgroup level matrix instructions", "Matrix descriptor" and "mbarrier".
#pragma once
#include "copy.cuh"

constexpr int ATOM = 64;  // columns

// A matrix in shared memory, as an operand of the tensor cores. Its descriptor counts bytes in units of 16.
struct Matrix {
    uint32 low_half;  // of the descriptor: the address, and the distance between atoms

    // `atom_bytes` is the distance from one atom to the next. It matters only if a product spans several atoms.
    __device__ static __forceinline__ Matrix at(const void* start, uint32 atom_bytes) {
        return {(atom_bytes >> 4 << 16) | ((shared_address(start) & 0x3ffff) >> 4)};
    }
    __device__ __forceinline__ Matrix operator+(uint32 bytes) const { return {low_half + (bytes >> 4)}; }
    __device__ __forceinline__ unsigned long long descriptor() const {
        constexpr uint32 SWIZZLE_128 = 1 << 30;
        constexpr uint32 EIGHT_ROW_STRIDE = 1024 >> 4;
        unsigned long long both;
        asm("mov.b64 %0, {%1, %2};" : "=l"(both) : "r"(low_half), "r"(SWIZZLE_128 | EIGHT_ROW_STRIDE));
        return both;
    }
};

#if ELEMENT == 0  // FLOAT16
#define OPERANDS "f16.f16"
#else
#define OPERANDS "bf16.bf16"
#endif

// For n accumulator registers: LISTn is their text in the instruction, and SUMn(d) their asm operands.
#define LIST8 "%0,%1,%2,%3,%4,%5,%6,%7"
#define LIST16 LIST8 ",%8,%9,%10,%11,%12,%13,%14,%15"
#define LIST24 LIST16 ",%16,%17,%18,%19,%20,%21,%22,%23"
#define LIST32 LIST24 ",%24,%25,%26,%27,%28,%29,%30,%31"
#define LIST40 LIST32 ",%32,%33,%34,%35,%36,%37,%38,%39"
#define LIST48 LIST40 ",%40,%41,%42,%43,%44,%45,%46,%47"
#define LIST56 LIST48 ",%48,%49,%50,%51,%52,%53,%54,%55"
#define LIST64 LIST56 ",%56,%57,%58,%59,%60,%61,%62,%63"
#define LIST72 LIST64 ",%64,%65,%66,%67,%68,%69,%70,%71"
#define LIST80 LIST72 ",%72,%73,%74,%75,%76,%77,%78,%79"
#define LIST88 LIST80 ",%80,%81,%82,%83,%84,%85,%86,%87"
#define LIST96 LIST88 ",%88,%89,%90,%91,%92,%93,%94,%95"
#define LIST104 LIST96 ",%96,%97,%98,%99,%100,%101,%102,%103"
#define LIST112 LIST104 ",%104,%105,%106,%107,%108,%109,%110,%111"
#define LIST120 LIST112 ",%112,%113,%114,%115,%116,%117,%118,%119"
#define LIST128 LIST120 ",%120,%121,%122,%123,%124,%125,%126,%127"
#define FOUR(d, i) "+f"(d[i]), "+f"(d[i + 1]), "+f"(d[i + 2]), "+f"(d[i + 3])
#define SUM8(d) FOUR(d, 0), FOUR(d, 4)
#define SUM16(d) SUM8(d), FOUR(d, 8), FOUR(d, 12)
#define SUM24(d) SUM16(d), FOUR(d, 16), FOUR(d, 20)
#define SUM32(d) SUM24(d), FOUR(d, 24), FOUR(d, 28)
#define SUM40(d) SUM32(d), FOUR(d, 32), FOUR(d, 36)
#define SUM48(d) SUM40(d), FOUR(d, 40), FOUR(d, 44)
#define SUM56(d) SUM48(d), FOUR(d, 48), FOUR(d, 52)
#define SUM64(d) SUM56(d), FOUR(d, 56), FOUR(d, 60)
#define SUM72(d) SUM64(d), FOUR(d, 64), FOUR(d, 68)
#define SUM80(d) SUM72(d), FOUR(d, 72), FOUR(d, 76)
#define SUM88(d) SUM80(d), FOUR(d, 80), FOUR(d, 84)
#define SUM96(d) SUM88(d), FOUR(d, 88), FOUR(d, 92)
#define SUM104(d) SUM96(d), FOUR(d, 96), FOUR(d, 100)
#define SUM112(d) SUM104(d), FOUR(d, 104), FOUR(d, 108)
#define SUM120(d) SUM112(d), FOUR(d, 112), FOUR(d, 116)
#define SUM128(d) SUM120(d), FOUR(d, 120), FOUR(d, 124)

// Asynchronous products of a (64 x 16) and b (16 x N), into the accumulators d (64 x N).
//
//   of_shared         d = a b, or d += a b if `add`; b is stored transposed, as N x 16, and a is in shared memory, too
//   add_of_registers  d += a b; b is stored as 16 x N, and a is in registers
template <int N>
struct Product;

// A0 to A4 name the asm operands that follow the REGISTERS accumulators.
#define DEFINE_PRODUCT(N, REGISTERS, A0, A1, A2, A3, A4)                                                               \
    template <>                                                                                                        \
    struct Product<N> {                                                                                                \
        __device__ static __forceinline__ void of_shared(float* d, Matrix a, Matrix b, int add) {                      \
            asm volatile("{ .reg .pred p; setp.ne.b32 p, " A2 ", 0;"                                                   \
                         " wgmma.mma_async.sync.aligned.m64n" #N "k16.f32." OPERANDS                                   \
                         " {" LIST##REGISTERS "}, " A0 ", " A1 ", p, 1, 1, 0, 0; }"                                    \
                         : SUM##REGISTERS(d)                                                                           \
                         : "l"(a.descriptor()), "l"(b.descriptor()), "r"(add));                                        \
        }                                                                                                              \
        __device__ static __forceinline__ void add_of_registers(float* d, const uint32 (&a)[4], Matrix b) {            \
            asm volatile("wgmma.mma_async.sync.aligned.m64n" #N "k16.f32." OPERANDS                                    \
                         " {" LIST##REGISTERS "}, {" A0 ", " A1 ", " A2 ", " A3 "}, " A4 ", 1, 1, 1, 1;"               \
                         : SUM##REGISTERS(d)                                                                           \
                         : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "l"(b.descriptor()));                           \
        }                                                                                                              \
    };
DEFINE_PRODUCT(16, 8, "%8", "%9", "%10", "%11", "%12")
DEFINE_PRODUCT(32, 16, "%16", "%17", "%18", "%19", "%20")
DEFINE_PRODUCT(48, 24, "%24", "%25", "%26", "%27", "%28")
DEFINE_PRODUCT(64, 32, "%32", "%33", "%34", "%35", "%36")
DEFINE_PRODUCT(96, 48, "%48", "%49", "%50", "%51", "%52")
DEFINE_PRODUCT(128, 64, "%64", "%65", "%66", "%67", "%68")
DEFINE_PRODUCT(192, 96, "%96", "%97", "%98", "%99", "%100")
DEFINE_PRODUCT(256, 128, "%128", "%129", "%130", "%131", "%132")

// Make earlier writes to registers visible to the products that follow.
__device__ __forceinline__ void products_begin() {
    asm volatile("wgmma.fence.sync.aligned;" ::: "memory");
}

// Close the group of products that have been started.
__device__ __forceinline__ void commit_products() { asm volatile("wgmma.commit_group.sync.aligned;" ::: "memory"); }

// Keep the compiler from moving reads or writes of these registers across this point.
template <int TILES>
__device__ __forceinline__ void pin(float (&fragments)[TILES][4]) {
#pragma unroll
    for (int n = 0; n < TILES; ++n) asm volatile("" : FOUR(fragments[n], 0)::"memory");
}

// Tell the compiler that the contents of these registers are not needed. It cannot know that, because a product that
// overwrites them also lists them as inputs.
template <int TILES>
__device__ __forceinline__ void discard(float (&fragments)[TILES][4]) {
#pragma unroll
    for (int n = 0; n < 4 * TILES; ++n) asm("" : "=f"(fragments[n / 4][n % 4]));
}

// Wait until at most PENDING groups of products are in flight. None of those may write `sum`.
template <int PENDING, int TILES>
__device__ __forceinline__ void wait_for_products(float (&sum)[TILES][4]) {
    asm volatile("wgmma.wait_group.sync.aligned %0;" ::"n"(PENDING) : "memory");
    pin(sum);
}

// Make this thread's writes to shared memory visible to the products and tensor copies that follow.
__device__ __forceinline__ void fence_async() { asm volatile("fence.proxy.async.shared::cta;" ::: "memory"); }

// Operations on an mbarrier. `barrier` is its address in shared memory.
__device__ __forceinline__ void barrier_init(uint32 barrier, int arrivals) {
    asm volatile("mbarrier.init.shared.b64 [%0], %1;" ::"r"(barrier), "r"(arrivals) : "memory");
}
__device__ __forceinline__ void barrier_arrive(uint32 barrier) {
    asm volatile("mbarrier.arrive.shared.b64 _, [%0];" ::"r"(barrier) : "memory");
}
__device__ __forceinline__ bool barrier_passed(uint32 barrier, uint32 parity) {
    uint32 passed;
    asm volatile("{ .reg .pred p; mbarrier.try_wait.parity.shared.b64 p, [%1], %2; selp.u32 %0, 1, 0, p; }"
                 : "=r"(passed)
                 : "r"(barrier), "r"(parity)
                 : "memory");
    return passed;
}
__device__ __forceinline__ void barrier_wait(uint32 barrier, uint32 parity) {
    while (!barrier_passed(barrier, parity)) {}
}

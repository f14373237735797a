// What the kernels of this folder share: the arguments, and the walk of a thread block through its tiles of scores.
//
// A launch takes the `Call` of attention, whose "queries" are the rows and whose "keys" are the columns, and `Arrays`.
// With TRANSPOSED the rows are keys, and the host has transposed mask and score.
//
//             BLOCK_KEYS
//   warp 0  +-----------+--      A warp owns whole rows, and ROW_LANES lanes, LANE_STEP apart, share each. A thread has
//   warp 1  +-----------+--      the scores of ROWS rows and KEYS columns in registers. mma.cuh (with TENSOR) or fma.cuh
//    ...    +-----------+--      computes them, and says which they are.
//
// The vectors of the rows stay in shared memory. Those of the next tile are copied while one is computed, with one
// barrier per tile. With CHUNKED, vectors are longer than HEAD_DIM or VALUE_DIM, and those of rows and columns pass
// through in chunks; with two STAGES, the next chunk is copied while one is computed. The bits of a row depend neither on
// the other rows nor on the tiles that are skipped.
#pragma once
#include "copy.cuh"
#include "fragment.cuh"
#include "product.cuh"
#include "score.cuh"

typedef ARITHMETIC REAL;
#if ELEMENT < 2
typedef uint16 Element;
#else
typedef REAL Element;
#endif
constexpr int THREADS = 32 * WARPS, WARP_ROWS = BLOCK_ROWS / WARPS, RING = CHUNKED ? 1 : 2, TILED_PIECES = 32;
// Elements from one vector in shared memory to the next: eight of them begin in different banks.
template <int WIDTH>
constexpr int PITCH = WARP_GROUPS ? (WIDTH + 63) / 64 * 64 : WIDTH + 16 / sizeof(Element);

// Where a coordinate of one of COUNT vectors lies in shared memory. Groups of warps need the atoms of wgmma.cuh.
template <int WIDTH, int COUNT>
__device__ __forceinline__ int stored_at(uint32 vector, uint32 d) {
    return WARP_GROUPS ? (d / 64 * COUNT + vector) * 64 + (d % 64 ^ vector % 8 * 8) : vector * PITCH<WIDTH> + d;
}

#if TENSOR
#include "tiled/mma.cuh"
#else
#include "tiled/fma.cuh"
#endif

// The sum over the lanes of a row, in each of them.
template <typename T>
__device__ __forceinline__ T row_sum(T x) {
#pragma unroll
    for (int offset = 1; offset < ROW_LANES; offset *= 2) x += __shfl_xor_sync(~0u, x, offset * LANE_STEP);
    return x;
}

// Add `term` to `total`, and return what was rounded off (Knuth's two-sum). Adding that again changes neither.
__device__ __forceinline__ REAL add_with_error(REAL& total, REAL term) {
    const REAL sum = add(total, term), back = sum - total, error = (total - (sum - back)) + subtract(term, back);
    total = sum;
    return isfinite(error) ? error : 0;
}

struct Array {
    void* data;
    Strides strides;

    template <typename T>
    __device__ __forceinline__ T* of(const Place& place, int64 row) const {
        return static_cast<T*>(data) + element_of(strides, place, row);
    }
};

// A number for each query.
struct Scalars {
    const REAL* pieces[TILED_PIECES];
    Strides strides;
};

struct Arrays {
    Array state[2];
    Array values, acc;   // of the rows: what multiplies the values of the columns, and the sums of the forward pass
    Scalars scalars[3];  // m, l and delta: of each piece of columns if TRANSPOSED, else of the rows
    int64 width;         // of a row of the first state
    int heads_per_key;   // heads of rows that share a head of columns
    int heads_per_row;   // if TRANSPOSED: heads of columns that a head of rows meets, one after the other
};

template <int WIDTH>
struct Vectors {
    alignas(WARP_GROUPS ? 1024 : 16) Element rows[BLOCK_ROWS * PITCH<WIDTH>];
    Element columns[RING][BLOCK_KEYS * PITCH<WIDTH>];
};

// A tile of columns, and its stage in the ring.
struct Tile : Walk<BLOCK_KEYS> {
    int stage;
};

struct Block {
    const Call& call;
    const Arrays& arrays;
    const Place place;
    mutable Place pairs, columns;  // with the head of the scores, and that of the columns
    const BlockView& view;

    __device__ __forceinline__ Block(const Call& call, const Arrays& arrays)
        : call(call), arrays(arrays), place(place_of<BLOCK_ROWS>(call, blockIdx.x + call.first_block)),
          pairs{place.batch, place.head * (TRANSPOSED ? arrays.heads_per_row : 1), place.row, place.part},
          columns{place.batch, pairs.head / arrays.heads_per_key}, view(view_of_rows<THREADS>(call, pairs, BLOCK_ROWS)) {}

    // Whether this thread's row `i` exists, and its number in the launch; the last row stands in for those that do not.
    __device__ __forceinline__ bool has(int i) const { return place.row + row_of(i) < call.query_tokens; }
    __device__ __forceinline__ int64 row(int i) const { return least(place.row + row_of(i), call.query_tokens - 1); }

    // Whether the rows meet several heads of columns, each with bounds of its own.
    __device__ __forceinline__ bool has_several_views() const { return TRANSPOSED && arrays.heads_per_row > 1 && call.bound_steps.head; }

    // False only if the interval of a row of the launch is empty.
    __device__ __forceinline__ bool may_see(int64 row) const {
        if (has_several_views()) return true;
        const Interval seen = visible_keys(call, row);
        return seen.low < seen.high;
    }

    // `walk_head` for each head of columns that the rows meet.
    template <typename... Steps>
    __device__ __forceinline__ void walk(Steps... steps) const {
#pragma unroll 1
        for (;;) {
            walk_head(steps...);
            if (!TRANSPOSED || ++pairs.head == (place.head + 1) * arrays.heads_per_row) return;
            ++columns.head;
            __syncthreads();
            if (has_several_views()) {
                view_of_rows<THREADS>(call, pairs, BLOCK_ROWS);  // overwrites `view`
                continue;
            }
#ifdef SELECTS
            map_keys<THREADS>(call, pairs, BLOCK_ROWS, view.outer);
#endif
        }
    }

    // Call `compute(tile, next)` for each tile in view. Before, `fetch(tile)` starts its copies, and in `arrived(tile)` a
    // thread may change what it has copied itself.
    template <typename Fetch, typename Arrived, typename Compute>
    __device__ __forceinline__ void walk_head(Fetch fetch, Arrived arrived, Compute compute) const {
        Tile next = {{call, view}, 0}, tile = next;
#pragma unroll 1
        for (bool first = true;; first = false) {  // the first round only fetches
            if (next.more(call)) fetch(next);
            copies_issued();
            if (!first) compute(tile, next);
            copies_arrived();
            if (!next.more(call)) return;
            arrived(next);
#if WARP_GROUPS
            show_to_async();
#endif
            __syncthreads();
            tile = next, next.step(call, view), next.stage ^= 1;
        }
    }

    // Products become scores, and those of hidden pairs -inf.
    __device__ __forceinline__ void score(Pairs& x, const Tile& tile) const {
        const int64 token = tile.token(call) + first_key();
        if (!SCORED) each_pair([&](int i, int n) { x[i][n] = multiply_by(x[i][n], REAL(call.scale)); });
        score_pairs<REAL, ROWS, KEYS>(
            call, pairs, token, BLOCK_KEYS, REAL(1), [](int i) { return row_of(i); }, [](int n) { return key_step(n); },
            [&](int i, int n) -> REAL& { return x[i][n]; });
        if (tile.full(call, view)) return;
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            const auto [low, high] = seen_in_tile(call, row(i), token, tile.count(call) - first_key(), BLOCK_KEYS);
#pragma unroll
            for (int n = 0; n < KEYS; ++n)
                if (key_step(n) < low || key_step(n) >= high) x[i][n] = negative_infinity(REAL(0));
        }
    }

    template <typename Action>
    __device__ __forceinline__ static void each_pair(Action action) {
#pragma unroll
        for (int i = 0; i < ROWS; ++i)
#pragma unroll
            for (int n = 0; n < KEYS; ++n) action(i, n);
    }
};

// COUNT sums over the chunks of vectors of `dim` coordinates. A long running sum loses digits. So each chunk is summed
// from zero, and so is each RUN of coordinates, whose sums wait in local memory. After the last chunk, `recent` has all.
template <int COUNT>
struct ChunkSums {
    static constexpr int RUN = 1024;
    const int dim;
    REAL recent[COUNT];
    REAL (&earlier)[COUNT];

    // Add `part(n)`, of the chunk that ends with coordinate `end`.
    template <typename Part>
    __device__ __forceinline__ void add(int end, Part part) {
#pragma unroll
        for (int n = 0; n < COUNT; ++n) recent[n] += part(n);
        if (dim <= RUN || (end % RUN && end < dim)) return;
        asm volatile("" ::"l"(&earlier) : "memory");  // an address that escapes keeps them out of registers
#pragma unroll
        for (int n = 0; n < COUNT; ++n) {
            if (end > RUN) recent[n] += earlier[n];
            if (end < dim) earlier[n] = recent[n], recent[n] = 0;
        }
    }
};

// Copies of the vectors that are multiplied with each other: queries and keys, or with VALUES the second pair.
template <bool VALUES>
struct Copies {
    static constexpr int WIDTH = VALUES ? VALUE_DIM : HEAD_DIM;
    const Block& block;

    __device__ __forceinline__ int dim() const { return VALUES ? block.call.value_dim : block.call.head_dim; }

    // Start to copy the coordinates from `first` on. Padding may hold NaN, which would slow its tiles. So rows that see
    // nothing become 0 if they are copied only once, and so do the columns behind those in view.
    __device__ __forceinline__ void copy_own(Element* to, int first) const {
        const Call& call = block.call;
        const Strides& strides = VALUES ? block.arrays.values.strides : call.query_strides;
        const Element* from = static_cast<const Element*>(VALUES ? block.arrays.values.data : call.queries);
        const int count = int(least(call.query_tokens - block.place.row, BLOCK_ROWS));
        copy<BLOCK_ROWS>(to, from + element_of(strides, block.place, block.place.row), strides.token, count, first, [&](int row) {
            return CHUNKED || block.may_see(block.place.row + row);
        });
    }
    __device__ __forceinline__ void copy_columns(Element* to, const Tile& tile, int first) const {
        const Call& call = block.call;
        const Strides& strides = VALUES ? call.value_strides : call.key_strides;
        const Piece& piece = call.pieces[tile.piece];
        const Element* from = static_cast<const Element*>(VALUES ? piece.values : piece.keys);
        const int count = min(tile.end - tile.offset, BLOCK_KEYS);
        copy<BLOCK_KEYS>(to, from + element_of(strides, block.columns, tile.offset), strides.token, count, first, [](int) { return true; });
    }

  private:
    // As copy_rows, but a thread keeps its coordinates from pass to pass, so that it needs few registers for addresses.
    template <int COUNT, typename Wanted>
    __device__ __forceinline__ void copy(Element* to, const Element* from, int64 stride, int count, int first, Wanted wanted) const {
        const int length = dim() - first;
        from += first;
        if (!block.call.aligned) {
#pragma unroll 1
            for (int i = threadIdx.x; i < COUNT * WIDTH; i += THREADS) {
                const int row = i / WIDTH, d = i % WIDTH;
                to[stored_at<WIDTH, COUNT>(row, d)] = row < count && d < length && wanted(row) ? from[row * stride + d] : Element(0);
            }
            return;
        }
        constexpr int WORD = 16 / sizeof(Element), WORDS = WIDTH / WORD, LANES = WORDS % 8 ? WORDS & -WORDS : 8;
        const int column = threadIdx.x % LANES * WORD;
#pragma unroll WARP_GROUPS ? 8 : 1
        for (int begin = 0; begin < COUNT; begin += THREADS / LANES) {
            const int row = begin + threadIdx.x / LANES;
            if (COUNT % (THREADS / LANES) && row >= COUNT) break;
            const Element* vector = from + min(row, count - 1) * stride + column;
            const int left = row < count && wanted(row) ? length - column : 0;
#pragma unroll
            for (int j = 0; j < WIDTH; j += LANES * WORD)
                copy_word(shared_address(to + stored_at<WIDTH, COUNT>(row, column + j)), vector + j, j < left);
        }
    }
};

// Those vectors in shared memory. With CHUNKED, `shared` is the first of STAGES.
template <bool VALUES>
struct Factors : Copies<VALUES> {
    using Copies<VALUES>::WIDTH, Copies<VALUES>::block, Copies<VALUES>::dim;
#ifdef SQUARES
    static constexpr bool DIFFERENCES = !VALUES;
#else
    static constexpr bool DIFFERENCES = false;
#endif
    Vectors<WIDTH>& shared;

    __device__ __forceinline__ Factors(const Block& block, Vectors<WIDTH>& shared) : Copies<VALUES>{block}, shared(shared) {
        if (!CHUNKED) this->copy_own(shared.rows, 0);
    }

    __device__ __forceinline__ void fetch(const Tile& tile) const {
        if (!CHUNKED) this->copy_columns(shared.columns[tile.stage], tile, 0);
    }

    // Call `use(rows, columns, first)` with each chunk of coordinates in shared memory. With CHUNKED, barriers.
    template <typename Use>
    __device__ __forceinline__ void each_chunk(const Tile& tile, Use use) const {
        if constexpr (!CHUNKED) {
            use(shared.rows, shared.columns[tile.stage], 0);
        } else {
            __syncthreads();
#pragma unroll 1
            for (int first = -WIDTH; first < dim(); first += WIDTH) {  // the first round only copies
                const uint32 chunk = uint32(first + WIDTH) / WIDTH;
                Vectors<WIDTH>&next = (&shared)[chunk % STAGES], &now = (&shared)[(chunk + 1) % STAGES];
                auto compute = [&] { if (first >= 0) use(now.rows, now.columns[0], first); };
                if (STAGES == 1) compute(), __syncthreads();
                if (first + WIDTH < dim()) this->copy_own(next.rows, first + WIDTH), this->copy_columns(next.columns[0], tile, first + WIDTH);
                copies_issued();
                if (STAGES > 1) compute();
                if (first + WIDTH < dim()) copies_arrived(), __syncthreads();
            }
        }
    }

    // The products, or the squared distances, of this thread's pairs.
    __device__ __forceinline__ void multiply(Pairs& x, const Tile& tile) const {
        if constexpr (CHUNKED) {
            REAL earlier[ROWS * KEYS];
            ChunkSums<ROWS * KEYS> sums = {dim(), {}, earlier};
            each_chunk(tile, [&](const Element* rows, const Element* columns, int first) {
                Pairs part;
                multiply_vectors<WIDTH, DIFFERENCES>(part, rows, columns, block.call, first, dim());
                sums.add(first + WIDTH, [&](int n) { return part[n / KEYS][n % KEYS]; });
            });
            Block::each_pair([&](int i, int n) { x[i][n] = sums.recent[i * KEYS + n]; });
        } else {
            multiply_vectors<WIDTH, DIFFERENCES>(x, shared.rows, shared.columns[tile.stage], block.call, 0, dim());
        }
    }

    // Bring the coordinates from `first` on to shared memory; two barriers.
    __device__ __forceinline__ void load_chunk(const Tile& tile, int first, bool with_rows) const {
        __syncthreads();
        if (with_rows) this->copy_own(shared.rows, first);
        this->copy_columns(shared.columns[0], tile, first);
        copies_issued(), copies_arrived();
        __syncthreads();
    }
};

// What the first slice of long vectors computes of each tile, and keeps for the others: COUNT numbers of each thread.
template <int COUNT>
struct Kept {
    const Call& call;
    int tiles = 0;

    // Call `compute()` for the next tile, or load its numbers and return true. `each(visit)` calls `visit(n, number)`.
    template <bool MAY_KEEP, typename Compute, typename Each>
    __device__ __forceinline__ bool share(Compute compute, Each each) {
        const bool keeps = MAY_KEEP && tiles < call.kept_tiles, loads = keeps && call.loads_scores;
        auto first = [&] {
            const int64 tile = int64(blockIdx.x % call.kept_blocks) * call.kept_tiles + tiles++;
            return static_cast<REAL*>(call.kept_scores) + tile * COUNT * THREADS + threadIdx.x;
        };
        if (loads) {
            each([from = first()](int n, REAL& number) { number = from[n * THREADS]; });
        } else {
            compute();
            if (keeps) each([to = first()](int n, REAL& number) { to[n * THREADS] = number; });
        }
        return loads;
    }
};

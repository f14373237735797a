// The arguments and the main loop of the tiled kernels: a thread block walks through its tiles of scores.
//
// A launch takes `Arrays` and the `Call` of attention, whose "queries" are the rows and whose "keys" are the columns.
// With TRANSPOSED, the rows are keys, and the host has transposed the mask and the score.
//
//             BLOCK_KEYS
//   warp 0  +-----------+--      A warp owns whole rows. ROW_LANES lanes, LANE_STEP apart, share each row.
//   warp 1  +-----------+--      A thread holds the scores of ROWS rows and KEYS columns in registers.
//    ...    +-----------+--      mma.cuh (with TENSOR) or fma.cuh computes them and defines their layout.
//
// The vectors of the rows stay in shared memory. The columns of the next tile are copied while the current tile is
// computed, with one barrier per tile.
//
// With CHUNKED, vectors are longer than HEAD_DIM or VALUE_DIM. Both rows and columns then pass through shared memory
// in chunks of coordinates. With two STAGES, the next chunk is copied while the current one is computed.
//
// The bits of a row's result depend neither on the other rows nor on which tiles are skipped.
#pragma once
#include "copy.cuh"
#include "fragment.cuh"
#include "product.cuh"
#include "score.cuh"

typedef ARITHMETIC REAL;
#if ELEMENT < 2  // float16 or bfloat16
typedef uint16 Element;
#else
typedef REAL Element;
#endif
constexpr int THREADS = 32 * WARPS;
constexpr int WARP_ROWS = BLOCK_ROWS / WARPS;
constexpr int RING = CHUNKED ? 1 : 2;  // tiles of columns in shared memory
constexpr int TILED_PIECES = 32;       // the most pieces of columns in a launch

// The distance between two vectors in shared memory, in elements. Padding makes eight consecutive vectors begin in
// different banks. Warp groups use a swizzle instead.
template <int WIDTH>
constexpr int PITCH = WARP_GROUPS ? (WIDTH + 63) / 64 * 64 : WIDTH + 16 / sizeof(Element);

// The index of coordinate `d` of a vector in a shared array of COUNT vectors. Warp groups need the swizzled layout of
// wgmma.cuh, in atoms of 64 coordinates.
template <int WIDTH, int COUNT>
__device__ __forceinline__ int shared_index(uint32 vector, uint32 d) {
    return WARP_GROUPS ? (d / 64 * COUNT + vector) * 64 + ((d % 64) ^ (vector % 8 * 8)) : vector * PITCH<WIDTH> + d;
}

#if TENSOR
#include "tiled/mma.cuh"
#else
#include "tiled/fma.cuh"
#endif

// Sum `x` over the lanes that share a row. Each of them gets the result.
template <typename T>
__device__ __forceinline__ T row_sum(T x) {
#pragma unroll
    for (int offset = 1; offset < ROW_LANES; offset *= 2) x += __shfl_xor_sync(~0u, x, offset * LANE_STEP);
    return x;
}

// Add `term` to `total`, and return the rounding error (Knuth's two-sum). A second call with that error as the term
// leaves both the total and the error unchanged.
__device__ __forceinline__ REAL add_with_error(REAL& total, REAL term) {
    const REAL sum = add(total, term);
    const REAL rounded_term = sum - total;
    const REAL error = (total - (sum - rounded_term)) + subtract(term, rounded_term);
    total = sum;
    return isfinite(error) ? error : 0;
}

// An array with a contiguous vector for each batch entry, head and row.
struct Array {
    void* data;
    Strides strides;

    template <typename T>
    __device__ __forceinline__ T* row_address(const Place& place, int64 row) const {
        return static_cast<T*>(data) + element_of(strides, place, row);
    }
};

// One number for each query.
struct Scalars {
    const REAL* pieces[TILED_PIECES];
    Strides strides;
};

// The second argument of a kernel. The host mirrors this layout as `ARRAYS`.
struct Arrays {
    Array state[2];
    Array values;        // the vectors of the rows that are multiplied with the values of the columns
    Array acc;           // the rows' weighted sums from the forward pass
    Scalars scalars[3];  // m, l and delta: for each piece of columns if TRANSPOSED, else for the rows
    int64 width;         // the entries in a row of state[0]
    int heads_per_row;   // if TRANSPOSED: how many heads of columns each head of rows visits, one after the other
};

// The two factors of a tile in shared memory.
template <int WIDTH>
struct Vectors {
    alignas(WARP_GROUPS ? 1024 : 16) Element rows[BLOCK_ROWS * PITCH<WIDTH>];
    Element columns[RING][BLOCK_KEYS * PITCH<WIDTH>];
};

// A tile of columns, and its stage in the ring.
struct Tile : Walk<BLOCK_KEYS> {
    int stage;
};

// The rows of a thread block, and the loop over their tiles. The constructor contains barriers.
struct Block {
    const Call& call;
    const Arrays& arrays;
    const Place place;           // indexes the arrays of the rows
    mutable Place score_place;   // the same with the current query head, which selects the mask and the bias
    mutable Place column_place;  // indexes the arrays of the columns
    const BlockView& view;

    __device__ __forceinline__ Block(const Call& call, const Arrays& arrays)
        : call(call),
          arrays(arrays),
          place(place_of<BLOCK_ROWS>(call, blockIdx.x + call.first_block)),
          score_place{place.batch, place.head * (TRANSPOSED ? arrays.heads_per_row : 1), place.row, place.part},
          column_place{place.batch, score_place.head / int(call.heads_per_key)},
          view(view_of_rows<THREADS>(call, score_place, BLOCK_ROWS)) {}

    // Whether this thread's row `i` exists.
    __device__ __forceinline__ bool has_row(int i) const { return place.row + row_of(i) < call.query_tokens; }

    // The index of this thread's row `i` in the launch. A row that does not exist gets the index of the last row.
    __device__ __forceinline__ int64 row(int i) const { return min64(place.row + row_of(i), call.query_tokens - 1); }

    // Whether the rows visit several heads of columns whose masks have different bounds.
    __device__ __forceinline__ bool has_several_views() const {
        return TRANSPOSED && arrays.heads_per_row > 1 && call.bound_steps.head;
    }

    // Whether a row of the launch may see any column. It is false only if the row's interval is empty.
    __device__ __forceinline__ bool may_see(int64 row) const {
        if (has_several_views()) return true;
        const Interval seen = visible_keys(call, row);
        return seen.low < seen.high;
    }

    // Run `walk_head` with these callbacks for each head of columns that the rows visit.
    template <typename... Callbacks>
    __device__ __forceinline__ void walk(Callbacks... callbacks) const {
#pragma unroll 1
        for (;;) {
            walk_head(callbacks...);
            if (!TRANSPOSED) return;
            ++score_place.head;
            if (score_place.head == (place.head + 1) * arrays.heads_per_row) return;
            ++column_place.head;
            __syncthreads();
            if (has_several_views()) {
                view_of_rows<THREADS>(call, score_place, BLOCK_ROWS);  // overwrites `view`
                continue;
            }
#ifdef SELECTS
            map_keys<THREADS>(call, score_place, BLOCK_ROWS, view.outer);
#endif
        }
    }

    // Loop over the tiles in view. Each tile goes through three callbacks:
    //
    //   fetch(tile)          starts the tile's copies to shared memory
    //   arrived(tile)        runs before the barrier, so a thread may change only the data that it copied itself
    //   compute(tile, next)  runs while the next tile is copied
    template <typename Fetch, typename Arrived, typename Compute>
    __device__ __forceinline__ void walk_head(Fetch fetch, Arrived arrived, Compute compute) const {
        Tile next = {{call, view}, 0};
        Tile tile = next;
#pragma unroll 1
        for (bool first = true;; first = false) {  // the first iteration only fetches
            if (next.more(call)) fetch(next);
            commit_copies();
            if (!first) compute(tile, next);
            wait_for_copies();
            if (!next.more(call)) return;
            arrived(next);
#if WARP_GROUPS
            fence_async();
#endif
            __syncthreads();
            tile = next;
            next.step(call, view);
            next.stage ^= 1;  // the two tiles in shared memory take turns
        }
    }

    // Turn the products `x` into scores, in place. Hidden pairs get -inf.
    __device__ __forceinline__ void score(Pairs& x, const Tile& tile) const {
        const int64 token = tile.token(call) + first_key();
        if (!SCORED) each_pair([&](int i, int n) { x[i][n] = multiply_by(x[i][n], REAL(call.scale)); });
        score_pairs<REAL, ROWS, KEYS>(
            call, score_place, token, BLOCK_KEYS, REAL(1),
            [](int i) { return row_of(i); },
            [](int n) { return key_step(n); },
            [&](int i, int n) -> REAL& { return x[i][n]; });
        if (tile.full(call, view)) return;
        select_pairs<REAL, ROWS, KEYS>(
            call, score_place, token,
            [](int i) { return row_of(i); },
            [](int n) { return key_step(n); },
            [&](int i, int n) -> REAL& { return x[i][n]; });
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            const auto [low, high] = seen_in_tile(call, row(i), token, tile.count(call) - first_key(), BLOCK_KEYS);
#ifdef SELECTS  // often only the array hides keys of this tile
            if (low == 0 && high > key_step(KEYS - 1)) continue;
#endif
#pragma unroll
            for (int n = 0; n < KEYS; ++n)
                if (key_step(n) < low || key_step(n) >= high) x[i][n] = negative_infinity(REAL(0));
        }
    }

    // Call `action(i, n)` for each of this thread's rows i and columns n.
    template <typename Action>
    __device__ __forceinline__ static void each_pair(Action action) {
#pragma unroll
        for (int i = 0; i < ROWS; ++i)
#pragma unroll
            for (int n = 0; n < KEYS; ++n) action(i, n);
    }
};

// COUNT dot products over vectors of `dim` coordinates, added up chunk by chunk.
//
// A long running sum loses digits, so there are three levels. The caller sums each chunk from zero, `recent` sums the
// chunks of a RUN of coordinates, and `earlier` sums the runs. After the last chunk, `recent` holds the totals.
template <int COUNT>
struct ChunkSums {
    static constexpr int RUN = 1024;
    const int dim;
    REAL recent[COUNT];
    REAL (&earlier)[COUNT];  // in local memory

    // Add `chunk_sum(n)` to sum n. The chunk ends before coordinate `end`.
    template <typename ChunkSum>
    __device__ __forceinline__ void add(int end, ChunkSum chunk_sum) {
#pragma unroll
        for (int n = 0; n < COUNT; ++n) recent[n] += chunk_sum(n);
        if (dim <= RUN || (end % RUN && end < dim)) return;  // there is only one run, or this run continues
        asm volatile("" ::"l"(&earlier) : "memory");         // an escaping address keeps the array out of registers
#pragma unroll
        for (int n = 0; n < COUNT; ++n) {
            if (end > RUN) recent[n] += earlier[n];
            if (end < dim) {
                earlier[n] = recent[n];
                recent[n] = 0;
            }
        }
    }
};

// Copies vectors to shared memory: the queries and keys, or with VALUES `Arrays::values` and the values.
//
// Each method starts to copy WIDTH coordinates, from coordinate `first` on. Padding may hold NaN, which would slow its
// tiles down, so the methods replace it by zeros where they can.
template <bool VALUES>
struct Copies {
    static constexpr int WIDTH = VALUES ? VALUE_DIM : HEAD_DIM;
    const Block& block;

    __device__ __forceinline__ int dim() const { return VALUES ? block.call.value_dim : block.call.head_dim; }

    // Copy the block's rows. Without CHUNKED, this happens only once, and rows that see nothing become 0.
    __device__ __forceinline__ void copy_block_rows(Element* to, int first) const {
        const Call& call = block.call;
        const Strides& strides = VALUES ? block.arrays.values.strides : call.query_strides;
        const Element* from = static_cast<const Element*>(VALUES ? block.arrays.values.data : call.queries);
        const int count = int(min64(call.query_tokens - block.place.row, BLOCK_ROWS));
        copy<BLOCK_ROWS>(
            to, from + element_of(strides, block.place, block.place.row), strides.token, count, first,
            [&](int row) { return CHUNKED || block.may_see(block.place.row + row); });
    }

    // Copy the columns of a tile. Columns after the last one in view become 0.
    __device__ __forceinline__ void copy_columns(Element* to, const Tile& tile, int first) const {
        const Call& call = block.call;
        const Strides& strides = VALUES ? call.value_strides : call.key_strides;
        const Piece& piece = call.pieces[tile.piece];
        const Element* from = static_cast<const Element*>(VALUES ? piece.values : piece.keys);
        const int count = min(tile.end - tile.offset, BLOCK_KEYS);
        copy<BLOCK_KEYS>(
            to, from + element_of(strides, block.column_place, tile.offset), strides.token, count, first,
            [](int) { return true; });
    }

  private:
    // Fill COUNT vectors in shared memory. Those below `count` that are `wanted` are copied, and the others become 0.
    // Unlike in `copy_rows`, a thread copies the same coordinates of each vector, so its addresses need few registers.
    template <int COUNT, typename Wanted>
    __device__ __forceinline__ void copy(
        Element* to, const Element* from, int64 stride, int count, int first, Wanted wanted) const {
        const int length = dim() - first;  // the coordinates that are left; later ones become 0
        from += first;
        if (!block.call.aligned) {  // copy element by element
#pragma unroll 1
            for (int i = threadIdx.x; i < COUNT * WIDTH; i += THREADS) {
                const int row = i / WIDTH;
                const int d = i % WIDTH;
                to[shared_index<WIDTH, COUNT>(row, d)] =
                    row < count && d < length && wanted(row) ? from[row * stride + d] : Element(0);
            }
            return;
        }
        constexpr int WORD = 16 / sizeof(Element);  // elements in a 16-byte word
        constexpr int WORDS = WIDTH / WORD;
        // The threads that share a vector: the largest power of two that divides WORDS, but at most 8.
        constexpr int LANES = WORDS % 8 ? WORDS & -WORDS : 8;
        const int column = threadIdx.x % LANES * WORD;
#pragma unroll WARP_GROUPS ? 8 : 1
        for (int begin = 0; begin < COUNT; begin += THREADS / LANES) {
            const int row = begin + threadIdx.x / LANES;
            if (COUNT % (THREADS / LANES) && row >= COUNT) break;
            // A word that is not `remaining` is filled with zeros. Its address stays in an existing vector.
            const Element* vector = from + min(row, count - 1) * stride + column;
            const int remaining = row < count && wanted(row) ? length - column : 0;
#pragma unroll
            for (int j = 0; j < WIDTH; j += LANES * WORD)
                copy_word(shared_address(to + shared_index<WIDTH, COUNT>(row, column + j)), vector + j, j < remaining);
        }
    }
};

// Brings the vectors of rows and columns to shared memory, and multiplies them.
template <bool VALUES>
struct Factors : Copies<VALUES> {
    using Copies<VALUES>::WIDTH;
    using Copies<VALUES>::block;
    using Copies<VALUES>::dim;
    // Whether a pair gets its squared distance instead of its product.
#ifdef SQUARES
    static constexpr bool DIFFERENCES = !VALUES;
#else
    static constexpr bool DIFFERENCES = false;
#endif
    Vectors<WIDTH>& shared;  // with CHUNKED, the first element of an array of STAGES

    __device__ __forceinline__ Factors(const Block& block, Vectors<WIDTH>& shared)
        : Copies<VALUES>{block}, shared(shared) {
        if (!CHUNKED) this->copy_block_rows(shared.rows, 0);
    }

    // Start to copy the columns of a tile. With CHUNKED, `each_chunk` copies them later instead.
    __device__ __forceinline__ void fetch(const Tile& tile) const {
        if (!CHUNKED) this->copy_columns(shared.columns[tile.stage], tile, 0);
    }

    // Call `use(rows, columns, first)` for each chunk of coordinates, once it is in shared memory. The chunk begins at
    // coordinate `first`. With CHUNKED, this contains barriers.
    template <typename Use>
    __device__ __forceinline__ void each_chunk(const Tile& tile, Use use) const {
        if constexpr (!CHUNKED) {
            use(shared.rows, shared.columns[tile.stage], 0);
        } else {
            __syncthreads();  // other threads may still read the chunks that the first copy overwrites
#pragma unroll 1
            for (int first = -WIDTH; first < dim(); first += WIDTH) {  // the first iteration only copies
                const uint32 next_chunk = uint32(first + WIDTH) / WIDTH;
                Vectors<WIDTH>& next = (&shared)[next_chunk % STAGES];
                Vectors<WIDTH>& current = (&shared)[(next_chunk + 1) % STAGES];
                auto compute = [&] {
                    if (first >= 0) use(current.rows, current.columns[0], first);
                };
                if (STAGES == 1) {  // the next chunk overwrites the current one
                    compute();
                    __syncthreads();
                }
                if (first + WIDTH < dim()) {
                    this->copy_block_rows(next.rows, first + WIDTH);
                    this->copy_columns(next.columns[0], tile, first + WIDTH);
                }
                commit_copies();
                if (STAGES > 1) compute();  // while the next chunk is copied
                if (first + WIDTH < dim()) {
                    wait_for_copies();
                    __syncthreads();
                }
            }
        }
    }

    // Set `x` to the products, or the squared distances, of this thread's pairs.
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

    // Copy the chunk that begins at coordinate `first` to shared memory, and wait for it. Contains two barriers.
    __device__ __forceinline__ void load_chunk(const Tile& tile, int first, bool with_rows) const {
        __syncthreads();
        if (with_rows) this->copy_block_rows(shared.rows, first);
        this->copy_columns(shared.columns[0], tile, first);
        commit_copies();
        wait_for_copies();
        __syncthreads();
    }
};

// Passes scores or weights between the slices of long vectors. The first slice computes COUNT numbers per thread and
// tile, and stores them in `call.kept_scores`. The other slices load them. Only the first `call.kept_tiles` tiles of a
// block are kept; every slice computes the later ones itself.
template <int COUNT>
struct KeptTiles {
    const Call& call;
    int tiles = 0;  // stored or loaded so far

    // Get the numbers of the next tile: load them and return true, or call `compute()` and return false.
    // `each_number(visit)` must call `visit(n, number)` with a reference to each of the COUNT numbers.
    template <bool MAY_KEEP, typename Compute, typename EachNumber>
    __device__ __forceinline__ bool load_or_compute(Compute compute, EachNumber each_number) {
        const bool keeps = MAY_KEEP && tiles < call.kept_tiles;
        const bool loads = keeps && call.loads_scores;
        auto next_address = [&] {
            const int64 tile = int64(blockIdx.x % call.kept_blocks) * call.kept_tiles + tiles++;
            return static_cast<REAL*>(call.kept_scores) + tile * COUNT * THREADS + threadIdx.x;
        };
        if (loads) {
            each_number([from = next_address()](int n, REAL& number) { number = from[n * THREADS]; });
        } else {
            compute();
            if (keeps) each_number([to = next_address()](int n, REAL& number) { to[n * THREADS] = number; });
        }
        return loads;
    }
};

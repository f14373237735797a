// Instructions that the lanes of a warp run together.
// The places of matrix elements in registers are those of the PTX ISA, "Warp level matrix instructions".

// Operand: a register with the lanes that must meet. The assembler puts this before each instruction below.
OPERATION(converge) {
    Lanes waiting = 0;
    if (lanes != warp->alive) EACH_LANE(lane, lanes) if (R(0)[lane] & warp->alive & ~lanes) waiting |= 1u << lane;
    return waiting;
}

// Operands: result, value, b and c as in the ISA, and the predicate that says whether the source is in range.
#define SHUFFLE(mode, source_lane, compare)                                                \
    OPERATION(shfl_##mode) {                                                               \
        Register result, in_range;                                                         \
        REPEAT(lane, 32) {                                                                 \
            int b = R(2)[lane] & 31, segment = R(3)[lane] >> 8 & 31, source = source_lane; \
            int bound = (lane & segment) | (R(3)[lane] & 31 & ~segment);                   \
            result[lane] = R(1)[(in_range[lane] = source compare bound) ? source : lane];  \
        }                                                                                  \
        write_lanes(R(0), result, lanes), write_lanes(R(4), in_range, lanes);              \
        return 0;                                                                          \
    }
SHUFFLE(idx, (lane & segment) | (b & ~segment), <=)
SHUFFLE(bfly, lane ^ b, <=)
SHUFFLE(down, lane + b, <=)
SHUFFLE(up, lane - b, >=)

#define REDUCTION(name, initial, step)                           \
    OPERATION(name) {                                            \
        u32 total = initial, value;                              \
        EACH_LANE(lane, lanes) value = R(1)[lane], total = step; \
        EACH_LANE(lane, lanes) R(0)[lane] = total;               \
        return 0;                                                \
    }
REDUCTION(vote_any, 0, total | value)
REDUCTION(vote_all, 1, total & value)
REDUCTION(vote_ballot, 0, total | (value & 1) << lane)
REDUCTION(redux_max_u32, 0, value > total ? value : total)

// Operands: the address, whether to transpose, the number of matrices, a register for each.
OPERATION(ldmatrix) {
    u16 rows[32][8];
    REPEAT(lane, 8 * operands[4]) memcpy(rows[lane], locate(warp, lane, address_of(warp, operands, lane), 16, 16), 16);
    REPEAT(i, operands[4]) {
        u16 (*matrix)[8] = rows + 8 * i;
        u64 *to = R(5 + i);
        if (!operands[3]) REPEAT(lane, 32) to[lane] = ((u32 *)matrix)[lane];
        else REPEAT(lane, 32) to[lane] = matrix[lane % 4 * 2][lane / 4] | matrix[lane % 4 * 2 + 1][lane / 4] << 16;
    }
    return 0;
}

// ---- products. A register holds a tile of 8 rows of A, or 8 columns of B: 8 deep for 16-bit types, otherwise 4.

static void widen_halves(float *restrict to, const u16 *halves, int is_bf16) {
    if (is_bf16) REPEAT(i, 64) to[i] = from_bf16(halves[i]);
    else REPEAT(i, 64) to[i] = from_f16(halves[i]);
}

static void tile_of_halves(float *tile, const u64 *values, int is_bf16) {
    u32 pairs[32];
    REPEAT(lane, 32) pairs[lane] = values[lane];
    widen_halves(tile, (u16 *)pairs, is_bf16);
}

#define tile_f16(tile, values) tile_of_halves(tile, values, 0)
#define tile_bf16(tile, values) tile_of_halves(tile, values, 1)
#define tile_tf32(tile, values) REPEAT(lane, 32) tile[lane] = from_f32(values[lane] & 0xFFFFE000)
#define tile_f64(tile, values) REPEAT(lane, 32) tile[lane] = from_f64(values[lane])

// product (8, 8) += a (8, depth) @ b (depth, 8)
#define MULTIPLY(product, a, b, depth, f)                                 \
    REPEAT(k, depth) REPEAT(row, 8) _Pragma("omp simd") REPEAT(column, 8) \
        product[8 * row + column] = fma##f(a[depth * row + k], b[8 * k + column], product[8 * row + column])

// Operands: the number of tiles along the rows and along the depth, then the registers of D, A, B and C.
#define MMA(type, real, sum, depth, f)                                                                  \
    OPERATION(mma_##type) {                                                                             \
        int height = operands[0], steps = operands[1];                                                  \
        int first_a = 2 + 2 * height, first_b = first_a + height * steps, first_c = first_b + steps;    \
        real product[2][64] = {0}, tile[8 * depth], b[8 * depth];                                       \
        REPEAT(step, steps) {                                                                           \
            tile_##type(tile, R(first_b + step));                                                       \
            REPEAT(k, depth) REPEAT(column, 8) b[8 * k + column] = tile[depth * column + k];            \
            REPEAT(i, height) {                                                                         \
                tile_##type(tile, R(first_a + step * height + i));                                      \
                MULTIPLY(product[i], tile, b, depth, f);                                                \
            }                                                                                           \
        }                                                                                               \
        Register d[4];                                                                                  \
        REPEAT(i, 2 * height) REPEAT(lane, 32)                                                          \
            d[i][lane] = to_##sum(product[i / 2][2 * lane + i % 2] + from_##sum(R(first_c + i)[lane])); \
        REPEAT(i, 2 * height) write_lanes(R(2 + i), d[i], lanes);                                       \
        return 0;                                                                                       \
    }
MMA(f16, float, f32, 8, f)
MMA(bf16, float, f32, 8, f)
MMA(tf32, float, f32, 4, f)
MMA(f64, double, f64, 4, )

// A tile of a matrix in shared memory, which is stored in atoms of 64 columns with the 128-byte swizzle.
static void shared_tile(Warp *warp, float *tile, u64 descriptor, int first_row, int column, int is_bf16) {
    u64 start = (descriptor & 0x3FFF) << 4, atom_bytes = (descriptor >> 16 & 0x3FFF) << 4;
    u16 halves[64];
    REPEAT(row, 8) {
        u64 address = start + column / 64 * atom_bytes + (first_row + row) * 128 + column % 64 * 2;
        address ^= (address >> 7 & 7) << 4;
        memcpy(halves + 8 * row, locate(warp, 0, address | (u64)SHARED << SPACE_SHIFT, 16, 16), 16);
    }
    widen_halves(tile, halves, is_bf16);
}

// wgmma.m64nNk16: each warp computes its 16 rows at once. A is a descriptor or four registers.
OPERATION(wgmma) {
    enum { IS_BF16, B_TRANSPOSED, COLUMN_TILES, A_COUNT, ACCUMULATE, B, A };  // the registers of D follow
    int is_bf16 = operands[IS_BF16], first_row = (warp - warp->block->warps) % 4 * 16;
    int accumulate = R(ACCUMULATE)[0] & 1;
    float a[4][64], b[64], tile[64];
    REPEAT(i, 4) {
        if (operands[A_COUNT] == 4) tile_of_halves(a[i], R(A + i), is_bf16);
        else shared_tile(warp, a[i], R(A)[0], first_row + i % 2 * 8, i / 2 * 8, is_bf16);
    }
    REPEAT(n, operands[COLUMN_TILES]) {
        float product[2][64] = {0};
        REPEAT(step, 2) {
            if (operands[B_TRANSPOSED]) {
                shared_tile(warp, b, R(B)[0], 8 * step, 8 * n, is_bf16);
            } else {
                shared_tile(warp, tile, R(B)[0], 8 * n, 8 * step, is_bf16);
                REPEAT(k, 8) REPEAT(column, 8) b[8 * k + column] = tile[8 * column + k];
            }
            REPEAT(i, 2) MULTIPLY(product[i], a[2 * step + i], b, 8, f);
        }
        REPEAT(i, 4) {
            u64 *d = R(A + operands[A_COUNT] + 4 * n + i);
            if (!accumulate) memset(d, 0, sizeof(Register));
            REPEAT(lane, 32) d[lane] = to_f32(product[i / 2][2 * lane + i % 2] + from_f32(d[lane]));
        }
    }
    return 0;
}

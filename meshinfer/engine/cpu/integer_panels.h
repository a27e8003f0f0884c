// Products of many inputs with blocks of GGUF files and with MLX's packed integers of 4 or 8 bits, for prompts.
//
// Inputs are rounded to 16 bits, as in decode steps, because SSE, AVX2 and VNNI multiply twice as many integers of that size as
// float32 at once. A panel has the weights of some rows as pairs of integers. For each scale, a sum of products becomes float32.
#pragma once
#include "weights.h"

namespace kernels {

class IntegerPanels {
 public:
  static constexpr int ROWS = 2 * L;

  static bool are_faster(const Weights& w) {
#if defined(__AVX512VNNI__) || (defined(__x86_64__) && !defined(__AVX512F__))
    return w.blocks != Blocks::none || w.bits == 4 || w.bits == 8;
#else  // NEON multiplies as many float32 at once, and so do processors with two units for AVX-512 but without VNNI
    return false;
#endif
  }

  // Columns [from, to) of `count` rows of inputs, for matrices of the same kind as `w`.
  void prepare(const Weights& w, const float* const* x, int count, int from, int to) {
    count_ = count, from_ = from, to_ = to;
    tiles_.resize((size_t)((count + INPUTS - 1) / INPUTS) * ((to - from + DEPTH - 1) / DEPTH));
    const auto round = w.bits == 4 ? w.group < 64 ? Tile::round<8, 32> : Tile::round<8, 64>
                                   : w.group < 64 ? Tile::round<4, 32> : Tile::round<4, 64>;
    Tile* tile = tiles_.data();
    for (int k = from; k < to; k += DEPTH)
      for (int m = 0; m < count; m += INPUTS, ++tile)
        for (int i = 0; i < std::min(INPUTS, count - m); ++i) round(*tile, i, x[m + i] + k, std::min(to - k, DEPTH));
  }

  // out[m * stride + r] for up to ROWS rows of weights from `row` on. The columns before `from` are in it already.
  void multiply(const Weights& w, int row, float* out, int64_t stride) const {
    static thread_local Panel panel;
    const int rows = std::min(ROWS, w.rows - row);
    const Kind kind = kind_of(w);
    const Tile* tile = tiles_.data();
    for (int from = from_; from < to_; from += DEPTH) {
      const int depth = std::min(to_ - from, DEPTH);
      kind.unpack(w, row, from, depth, panel);
      fetch_after(w, row, from);
      for (int m = 0; m < count_; m += INPUTS, ++tile) {
        const int count = std::min(INPUTS, count_ - m);
        for (int i = 0; i < count; ++i) __builtin_prefetch(out + (m + i) * stride, 1);
        Sums total[INPUTS][REGISTERS] = {};
        kind.products[(count - 1) / (INPUTS / 3)](*tile, panel, depth, total);
        for (int i = 0; i < count; ++i) {
          float* const to = out + (m + i) * stride;
          if (rows == ROWS) {
            for (int part = 0; part < REGISTERS; ++part) {
              const Sums sum = from ? load<Sums>(to + part * S) + total[i][part] : total[i][part];
              std::memcpy(to + part * S, &sum, sizeof sum);
            }
          } else {
            for (int r = 0; r < rows; ++r) to[r] = (from ? to[r] : 0) + total[i][r / S][r % S];
          }
        }
      }
    }
  }

 private:
#if defined(__AVX512VNNI__)
  static constexpr int S = ROWS;  // sums in a register
#else
  static constexpr int S = L;
#endif
  static constexpr int REGISTERS = ROWS / S;
  using Sums = VectorOf<float, S>::type;
  using IntSums = VectorOf<int32_t, S>::type;
  using SumPairs = VectorOf<int16_t, 2 * S>::type;
  static constexpr int INPUTS = 12 / REGISTERS;  // 12 registers of sums leave a few for weights and inputs
  static constexpr int DEPTH = 512;  // columns: a panel and a tile fill 22 KiB of the first-level cache with AVX2

  struct Panel {
    alignas(64) LaneWords pairs[DEPTH / 2][2];
    Lanes scales[DEPTH / 16][2], least[DEPTH / 16][2];
  };

  // Some inputs, as the words of a panel are split. They are rounded with one scale for 32 or 64 columns.
  struct Tile {
    int32_t pairs[INPUTS][DEPTH / 2];
    float scales[INPUTS][DEPTH / 32], sums[INPUTS][DEPTH / 32], half_sums[INPUTS][DEPTH / 16];  // `half_sums`: of 16 columns

    // PER: weights in a word.
    template <int PER, int GROUP>
    static void round(Tile& to, int i, const float* inputs, int depth) {
      for (int g = 0; g < depth / GROUP; ++g) {
        const RoundedInputs<PER, GROUP> rounded(inputs + g * GROUP);
        std::memcpy(to.pairs[i] + g * GROUP / 2, rounded.pairs, 2 * GROUP);
        std::memcpy(to.half_sums[i] + g * GROUP / 16, rounded.sums, GROUP / 4);
        to.scales[i][g] = rounded.scale, to.sums[i][g] = 0;
        for (int k = 0; k < GROUP / 16; ++k) to.sums[i][g] += rounded.sums[k];
      }
    }
  };

  struct Kind {
    void (*unpack)(const Weights&, int row, int from, int depth, Panel&);
    void (*products[3])(const Tile&, const Panel&, int depth, Sums (&)[INPUTS][REGISTERS]);  // of a third, two and all INPUTS
  };

  static Kind kind_of(const Weights& w) {
    if (w.blocks != Blocks::none)
      return with_type(w.blocks, []<class Type>(Type*) { return kind<Type::WEIGHTS / Type::SCALES, !Type::ZERO>(unpack_blocks<Type>); });
    const auto unpack = w.bits == 4 ? unpack_packed<4> : unpack_packed<8>;
    return w.group >= 64 ? kind<64, true>(unpack) : kind<32, true>(unpack);
  }
  template <int GROUP, bool HAS_LEAST>
  static Kind kind(decltype(Kind::unpack) unpack) {
    constexpr int THIRD = INPUTS / 3;
    return {unpack, {products<GROUP, HAS_LEAST, THIRD>, products<GROUP, HAS_LEAST, 2 * THIRD>, products<GROUP, HAS_LEAST, INPUTS>}};
  }

  template <class Type>
  static void unpack_blocks(const Weights& w, int row, int from, int depth, Panel& to) {
    const char* const values = w.values + row * w.pitch + (int64_t)from / Type::WEIGHTS * Type::BYTES;
    for (int half = 0; half < 2; ++half)
      for (int k = 0; k < depth; k += Type::WEIGHTS) {
        const auto blocks = blocks_at<Type, L>([&](int r) {
          return values + std::min(half * L + r, w.rows - row - 1) * w.pitch + k / Type::WEIGHTS * Type::BYTES;
        });
        for (int i = 0; i < Type::SCALES; ++i) {
          const int at = k / (Type::WEIGHTS / Type::SCALES) + i;
          for (int r = 0; r < L; ++r) to.scales[at][half][r] = blocks[r].scales[i];
          if constexpr (!Type::ZERO) for (int r = 0; r < L; ++r) to.least[at][half][r] = blocks[r].least[i];
        }
        for (int g = 0; g < Type::WEIGHTS / 32; ++g)
          for (int part = 0; part < PARTS; ++part) {
            LaneWords q[L];
            for (int r = 0; r < L; ++r) q[r] = blocks[r].integers(g, part);
            split<8, Type::ZERO>(q, half, to.pairs + k / 2 + 16 * g + 2 * L * part);
          }
      }
  }

  template <int BITS>
  static void unpack_packed(const Weights& w, int row, int from, int depth, Panel& to) {
    constexpr int COLUMNS = 32 * L / BITS;  // in a register
    const int groups = w.groups(), share = std::min(w.group, 64), last = w.rows - row - 1;
    const int first = from / w.group, count = (depth + w.group - 1) / w.group;
    for (int half = 0; half < 2; ++half) {
      const char* const values = w.values + row * w.pitch + (int64_t)from * BITS / 8;
      for (int k = 0; k < depth; k += COLUMNS) {
        LaneWords q[L];
        for (int r = 0; r < L; ++r) {
          const char* const at = values + std::min(half * L + r, last) * w.pitch + k * BITS / 8;
          if (k + COLUMNS <= depth) q[r] = load<LaneWords>(at);
          else q[r] = LaneWords{}, std::memcpy(&q[r], at, sizeof q[r] / 2);  // the matrix may end there
        }
        split<BITS, 0>(q, half, to.pairs + k / 2);
      }
      for (int r = 0; r < L; ++r) {
        const int64_t at = ((int64_t)(row + std::min(half * L + r, last)) * groups + first) * bytes(w.format);
        float scales[DEPTH / 32], biases[DEPTH / 32];
        widen(w.format, w.scales + at, scales, count), widen(w.format, w.biases + at, biases, count);
        for (int k = 0; k < depth / share; ++k)
          to.scales[k][half][r] = scales[k * share / w.group], to.least[k][half][r] = biases[k * share / w.group];
      }
    }
  }

  // L words from each of L rows become pairs.
  template <int BITS, int ZERO>
  static void split(LaneWords (&q)[L], int half, LaneWords (*to)[2]) {
    transpose(q);
    for (int i = 0; i < L; ++i)
      for (int shift = 0; shift < 16; shift += BITS, ++to)
        to[0][half] = (LaneWords)((Pairs)(q[i] >> shift & ((1 << BITS) - 1) * 0x00010001) - (int16_t)ZERO);
  }

  // Fetches the weights of the next panel, whose short pieces of rows the processor would not foresee.
  void fetch_after(const Weights& w, int row, int from) const {
    const bool is_last = from + DEPTH >= to_;
    const int64_t size = w.pitch * DEPTH / w.columns, next = w.pitch * (is_last ? from_ : from + DEPTH) / w.columns;
    const char* at = w.values + (row + (is_last ? ROWS : 0)) * w.pitch + next;
    for (int r = 0; r < ROWS; ++r, at += w.pitch)
      for (int64_t i = 0; i < size; i += 64) __builtin_prefetch(at + i);
  }

  // total[m] = sum over `depth` columns of the m-th input times the panel, for M inputs.
  template <int GROUP, bool HAS_LEAST, int M>
  __attribute__((noinline)) static void products(const Tile& x, const Panel& panel, int depth, Sums (&total)[INPUTS][REGISTERS]) {
    for (int g = 0; g < depth / GROUP; ++g) {
      IntSums sum[M][REGISTERS] = {};
#pragma GCC unroll 4  // 3 % faster
      for (int k = g * (GROUP / 2); k < (g + 1) * (GROUP / 2); ++k) {
        SumPairs weights[REGISTERS];
        for (int part = 0; part < REGISTERS; ++part) weights[part] = load<SumPairs>((const char*)panel.pairs[k] + part * sizeof(SumPairs));
#pragma GCC unroll 12
        for (int m = 0; m < M; ++m) {
          IntSums both = x.pairs[m][k] - IntSums{};
          KEEP_IN_REGISTER(both);
          for (int part = 0; part < REGISTERS; ++part)
            if constexpr (M > INPUTS / 3) sum[m][part] = add_pairs(sum[m][part], weights[part], (SumPairs)both);
            else sum[m][part] += add_pairs(weights[part], (SumPairs)both);  // VNNI takes 5 cycles: 4 sums would wait for it
        }
      }
      for (int part = 0; part < REGISTERS; ++part) {
        const Sums scales = load<Sums>((const char*)panel.scales[g] + part * sizeof(Sums));
        for (int m = 0; m < M; ++m) {
          const float scale = x.scales[m][GROUP == 16 ? g / 2 : g], inputs = GROUP == 16 ? x.half_sums[m][g] : x.sums[m][g];
          total[m][part] += __builtin_convertvector(sum[m][part], Sums) * (scales * scale);
          if constexpr (HAS_LEAST) total[m][part] += load<Sums>((const char*)panel.least[g] + part * sizeof(Sums)) * inputs;
        }
      }
    }
  }

  int count_ = 0, from_ = 0, to_ = 0;
  std::vector<Tile> tiles_;
};

}  // namespace kernels

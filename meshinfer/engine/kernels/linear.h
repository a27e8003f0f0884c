// Products of inputs with weights that are floats: out[m][r] = sum over k of x[m][k] * w[r][k].
//
//   few inputs (decode)      `FewInputs`: each weight is read once from memory, converted in registers and multiplied
//                            with all inputs. This is memory-bound.
//   many inputs (prefill)    `ManyInputs`: N rows of weights are converted into a panel that fits the cache, then
//                            multiplied with tiles of inputs. This is compute-bound.
//
// The order of summation depends on the shapes alone, never on how rows are distributed over threads.
#pragma once
#include <atomic>
#include <vector>

#include "small_floats.h"
#include "weights.h"

namespace kernels {

// Whether quantised products round their inputs to 8 bits in decode steps as well as in prefill. That rounding
// amplifies last-bit differences. So if this is set, the other kernels also keep a token's results bit-identical for
// any step length (`precision.py`).
inline std::atomic<bool> narrow_decode{false};

// ---- few inputs --------------------------------------------------------------------------------------------------

class FewInputs {
 public:
  static constexpr int MOST = 16;        // maximum input rows with MXFP8 and NVFP4
  static constexpr int MOST_PLAIN = 24;  // maximum input rows with other floats, which need no unpacking

  // Whether this kernel should handle `count` inputs. With more inputs, converting the weights into panels is faster.
  static bool suits(const Weights& w, int count) { return count <= (w.bits ? MOST : MOST_PLAIN); }

  // Prepares the `count` input rows `x` for products with weights in the format of `w`.
  void prepare(const Weights& w, const float* const* x, int count) {
    rows_ = x, count_ = count;
    if (!w.bits) align(w.columns);
  }

  // Computes out[m * stride + r] for the weight rows [from, to), which are one thread's share.
  void multiply(const Weights& w, int from, int to, float* out, int64_t stride) const {
    if (!w.bits) return plain(w.from(from), to - from, out + from, stride);
    (w.bits == 8 ? SmallFloats<8>::multiply : SmallFloats<4>::multiply)(w.from(from), to - from, rows_, count_, out + from, stride);
  }

 private:
  static constexpr int R = 4;  // number of weight rows that are multiplied in one pass over the inputs

  // Copies the input rows into a buffer where each starts on a cache line. The stride is padded so that the rows fall
  // into different cache sets.
  void align(int columns) {
    aligned_pitch_ = (columns + 15) / 16 * 16 + 80;
    copies_.resize((size_t)count_ * aligned_pitch_ + 16);
    aligned_ = (float*)(((uintptr_t)copies_.data() + 63) & ~(uintptr_t)63);
    for (int m = 0; m < count_; ++m) std::copy_n(rows_[m], columns, aligned_ + m * aligned_pitch_);
  }

  void plain(const Weights& w, int rows, float* out, int64_t stride) const {
    if (w.format == Format::f32) plain_rows<Format::f32>(w, rows, out, stride);
    if (w.format == Format::bf16) plain_rows<Format::bf16>(w, rows, out, stride);
    if (w.format == Format::f16) plain_rows<Format::f16>(w, rows, out, stride);
  }

  // Multiplies with float weights, reading R rows at once from distant parts of the matrix, so that the hardware
  // prefetcher sees long streams. With adjacent rows, decode takes 1.5 times as long, even with software prefetching.
  template <Format F>
  void plain_rows(const Weights& w, int rows, float* out, int64_t stride) const {
    constexpr int MOST_IN_TILE = VECTOR_REGISTERS == 32 ? 4 : 3;  // the most inputs whose accumulators fit in registers
    const int part = rows / R, tiles = (count_ + MOST_IN_TILE - 1) / MOST_IN_TILE;
    for (int r = 0; r < part; ++r)
      for (int tile = 0, m = 0; tile < tiles; ++tile) {
        const int inputs = (count_ - m) / (tiles - tile);
        const auto multiply = inputs == 1   ? &FewInputs::plain_tile<F, 1, R>
                              : inputs == 2 ? &FewInputs::plain_tile<F, 2, R>
                              : inputs == 3 ? &FewInputs::plain_tile<F, 3, R>
                                            : &FewInputs::plain_tile<F, MOST_IN_TILE, R>;
        (this->*multiply)(w, r, part, m, out, stride, tile, tiles);
        m += inputs;
      }
    for (int r = R * part; r < rows; ++r)
      for (int m = 0; m < count_; ++m) plain_tile<F, 1, 1>(w, r, 1, m, out, stride, 0, 1);
  }

  // Multiplies M inputs, starting at m0, by the weight rows `row`, `row + part` and so on. If the inputs are split into
  // several `tiles`, each tile prefetches a share of the next weight rows, which keeps the memory bus busy.
  template <Format F, int M, int ROWS>
  __attribute__((noinline)) void plain_tile(const Weights& w, int row, int part, int m0, float* out, int64_t stride, int tile,
                                            int tiles) const {
    constexpr int SIZE = F == Format::f32 ? 4 : 2, LINE = 64 / SIZE;
    Floats total[M][ROWS] = {};
    const char* const at = w.values + row * w.pitch;
    const int64_t pitch = part * w.pitch;
    const float* const inputs = aligned_ + (int64_t)m0 * aligned_pitch_;
    const auto add = [&](int k) __attribute__((always_inline)) {
      Floats x[M];
      for (int m = 0; m < M; ++m) {
        x[m] = load(inputs + m * aligned_pitch_ + k);
        KEEP_IN_REGISTER(x[m]);
      }
      for (int r = 0; r < ROWS; ++r) {
        const Floats f = widen<F>(at + r * pitch + (int64_t)k * SIZE);
        for (int m = 0; m < M; ++m) total[m][r] += f * x[m];
      }
    };
    const char* ahead = at + (tiles == 1 ? 1024 : w.pitch + tile * w.pitch / tiles);
    int k = 0;
    for (const int step = 64 / tiles; k + LINE <= w.columns; k += LINE, ahead += step) {
      for (int r = 0; r < ROWS; ++r) __builtin_prefetch(ahead + r * pitch);
#pragma GCC unroll 1
      for (int i = 0; i < LINE; i += W) add(k + i);
    }
    for (; k + W <= w.columns; k += W) add(k);
    for (int r = 0; r < ROWS; ++r) {
      float rest[W];
      if (k < w.columns) widen(F, at + r * pitch + (int64_t)k * SIZE, rest, w.columns - k);
      for (int m = 0; m < M; ++m) {
        float t = sum(total[m][r]);
        for (int i = k; i < w.columns; ++i) t += rest[i - k] * rows_[m0 + m][i];
        out[(m0 + m) * stride + row + r * part] = t;
      }
    }
  }

  const float* const* rows_ = nullptr;
  int count_ = 0;
  std::vector<float> copies_;
  float* aligned_ = nullptr;
  int64_t aligned_pitch_ = 0;
};

// ---- many inputs -------------------------------------------------------------------------------------------------

constexpr int N = 2 * W;                // rows of weights in a panel: two registers of results for each input
constexpr int UNIT = VECTOR_REGISTERS / 8;  // input rows that are stored interleaved, as one unit
// Input rows that are multiplied at once. Their 2 * TILE accumulators fill all but a few registers.
constexpr int TILE = 3 * UNIT;
constexpr int DEPTH = 256;              // columns per weight panel; a panel (32 KiB with AVX-512) fits the L2 cache

// Accumulates a tile of a matrix product in registers, for UNITS * UNIT rows m and N columns n. `low[m]` and `high[m]`
// gain the sum over k of a(m, k) * b[k * b_stride + n], for the first and the last W columns.
//
// a(m, k) = a[m / UNIT * unit_stride + k * UNIT + m % UNIT]
template <int UNITS>
inline void multiply_tile(const float* a, int64_t unit_stride, const float* b, int64_t b_stride, int depth,
                          Floats (&low)[UNITS * UNIT], Floats (&high)[UNITS * UNIT]) {
  for (int k = 0; k < depth; ++k, a += UNIT, b += b_stride) {
    const Floats b0 = load(b), b1 = load(b + W);
#pragma GCC unroll 3
    for (int u = 0; u < UNITS; ++u) {
#if defined(__aarch64__)
      Floats unit = load(a + u * unit_stride);  // load the whole unit: NEON can multiply by a single lane
      KEEP_IN_REGISTER(unit);
#else
      const float* const unit = a + u * unit_stride;
#endif
#pragma GCC unroll 4
      for (int i = 0; i < UNIT; ++i) {
        const Floats x = all(unit[i]);
        low[u * UNIT + i] += b0 * x, high[u * UNIT + i] += b1 * x;
      }
    }
  }
}

template <int UNITS>
__attribute__((noinline)) void tile_to(const float* a, int64_t unit_stride, const float* b, int64_t b_stride, int depth,
                                       float* out, int64_t stride, int rows, int columns, bool add) {
  Floats low[UNITS * UNIT] = {}, high[UNITS * UNIT] = {};
  multiply_tile<UNITS>(a, unit_stride, b, b_stride, depth, low, high);
  for (int m = 0; m < rows; ++m, out += stride) {
    float line[N];
    store(line, low[m]), store(line + W, high[m]);
    if (columns == N) {
      store(out, add ? load(out) + load(line) : load(line));
      store(out + W, add ? load(out + W) + load(line + W) : load(line + W));
    } else {
      for (int i = 0; i < columns; ++i) out[i] = add ? out[i] + line[i] : line[i];
    }
  }
}

// Computes out[m][n] = sum over k of x[m][k] * b[k][n], for `rows` inputs and up to N columns. `units` holds x as
// packed by `pack_units`. With `add`, the result is added to `out`.
inline void multiply_tiles(const float* units, int64_t unit_stride, const float* b, int64_t b_stride, int depth, float* out,
                           int64_t stride, int rows, int columns, bool add) {
  for (int m = 0; m < rows; m += TILE) {
    const int count = std::min(TILE, rows - m);
    const auto tile = count > 2 * UNIT ? tile_to<3> : count > UNIT ? tile_to<2> : tile_to<1>;
    tile(units + m / UNIT * unit_stride, unit_stride, b, b_stride, depth, out + m * stride, stride, count, columns, add);
  }
}

// Packs the input columns [from, to) into column-major units of UNIT rows. The last unit is padded with zeros.
inline void pack_units(const float* const* x, int rows, int from, int to, std::vector<float>& packed) {
  const int units = (rows + UNIT - 1) / UNIT, columns = to - from;
  packed.resize((size_t)units * UNIT * columns);
  for (int u = 0; u < units; ++u)
    for (int i = 0; i < UNIT; ++i) {
      float* at = packed.data() + (size_t)u * UNIT * columns + i;
      const int row = u * UNIT + i;
      if (row < rows) for (int k = 0; k < columns; ++k) at[(size_t)k * UNIT] = x[row][from + k];
      else for (int k = 0; k < columns; ++k) at[(size_t)k * UNIT] = 0.0f;
    }
}

// Converts the columns [from, from + count) of one row to float32. Does not support GGUF blocks. With packed weights,
// `from` and `count` must be multiples of 16.
inline void unpack_row(const Weights& w, int row, int from, int count, float* to) {
  const Weights one = w.from(row);
  if (!w.bits) return widen(w.format, one.values + (int64_t)from * bytes(w.format), to, count);
  if (w.has_small_floats()) return (w.bits == 8 ? SmallFloats<8>::unpack : SmallFloats<4>::unpack)(one, from, count, to);
  unpack_integers(one.values, one.values + one.rows * w.pitch, w.bits, from, count, to);
  for (int k = 0, end; k < count; k = end) {
    const int group = (from + k) / w.group, at = group * bytes(w.format);
    const float scale = number(w.format, one.scales + at), bias = w.is_fp4() ? -FP4_ZERO * scale : number(w.format, one.biases + at);
    end = std::min(count, (group + 1) * w.group - from);
    if (w.is_fp4()) for (int i = k; i < end; ++i) to[i] = MXFP4_VALUES[(int)to[i]];
    for (int i = k; i < end; ++i) to[i] = to[i] * scale + bias;
  }
}

// Converts and transposes N weight rows: panel[k - from][r] = w[row + r][k] for k in [from, to). Rows beyond the matrix
// are 0.
inline void unpack_panel(const Weights& w, int row, int from, int to, float* panel) {
  constexpr int L = W == 4 ? 4 : 8;
  const int n = std::min(N, w.rows - row), depth = to - from;
  if (n < N) std::fill(panel, panel + (size_t)depth * N, 0.0f);
  alignas(64) float lines[L][DEPTH] = {};
  for (int first = 0; first < n; first += L) {
    for (int r = 0; r < L && first + r < n; ++r) unpack_row(w, row + first + r, from, depth, lines[r]);
    int k = 0;
    for (; k + L <= depth; k += L) {
      VectorOf<uint32_t, L>::type words[L];
      for (int r = 0; r < L; ++r) std::memcpy(&words[r], lines[r] + k, sizeof words[r]);
      transpose(words);
      for (int i = 0; i < L; ++i) std::memcpy(panel + (size_t)(k + i) * N + first, &words[i], sizeof words[i]);
    }
    for (; k < depth; ++k)
      for (int r = 0; r < L; ++r) panel[(size_t)k * N + first + r] = lines[r][k];
  }
}

class ManyInputs {
 public:
  // Number of input columns that are packed at once, which limits the buffer to 8 MiB for 512 inputs. Packing all
  // columns of a wide model's MLP would take 28 MiB or more.
  static constexpr int AT_ONCE = 16 * DEPTH;

  // Packs the columns [from, to) of `count` input rows. `from` is a multiple of DEPTH.
  void prepare(const float* const* x, int count, int from, int to) {
    count_ = count, from_ = from, to_ = to;
    pack_units(x, count, from, to, units_);
  }

  // Computes out[m * stride + r] for up to N weight rows from `row` on. `out` must already hold the sums of the columns
  // before `from_`.
  void multiply(const Weights& w, int row, float* out, int64_t stride) const {
    alignas(64) static thread_local float unpacked[DEPTH * N];
    for (int from = from_; from < to_; from += DEPTH) {
      const int depth = std::min(to_ - from, DEPTH);
      unpack_panel(w, row, from, from + depth, unpacked);
      multiply_tiles(units_.data() + (int64_t)(from - from_) * UNIT, (int64_t)(to_ - from_) * UNIT, unpacked, N, depth, out, stride,
                     count_, std::min(N, w.rows - row), from > 0);
    }
  }

 private:
  int count_ = 0, from_ = 0, to_ = 0;
  std::vector<float> units_;
};

// Multiplies `x` by all rows of `w`, on all threads. Defined in `products.cpp`, so that only one file compiles
// these kernels.
void multiply_rows(const Weights& w, const std::vector<const float*>& x, float* out);

// ---- weights that are not transposed -----------------------------------------------------------------------------

// out[m * w.columns + n] = sum over k of x[m][k] * w[k][n], for columns [first, end): the share of one thread. `first`
// is a multiple of 32. Latent attention uses this to expand a prompt's keys.
inline void multiply_untransposed(const Weights& w, const float* const* x, int count, int first, int end, float* out) {
  constexpr int STRIP = 32;  // columns that are unpacked together
  static thread_local std::vector<float> units;
  alignas(64) float strip[DEPTH * STRIP] = {};
  for (int from = 0; from < w.rows; from += DEPTH) {
    const int depth = std::min(DEPTH, w.rows - from);
    pack_units(x, count, from, from + depth, units);
    for (int column = first; column < end; column += STRIP) {
      const int columns = std::min(STRIP, end - column);
      for (int k = 0; k < depth; ++k) unpack_row(w, from + k, column, columns, strip + k * STRIP);
      for (int n = 0; n < columns; n += N)
        multiply_tiles(units.data(), (int64_t)depth * UNIT, strip + n, STRIP, depth, out + column + n, w.columns, count,
                       std::min(N, columns - n), from > 0);
    }
  }
}

}  // namespace kernels

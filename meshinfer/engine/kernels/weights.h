// A matrix of weights, as MLX or a GGUF file stores it.
#pragma once
#include "vectors.h"

namespace kernels {

// GGUF's quantised types, with ggml's numbers.
enum class Blocks : uint8_t {
  none, q4_0 = 2, q4_1, q5_0 = 6, q5_1, q8_0, q2_k = 10, q3_k, q4_k, q5_k, q6_k,
  iq2_xxs = 16, iq2_xs, iq3_xxs, iq1_s, iq4_nl, iq3_s, iq2_s, iq4_xs, iq1_m = 29, mxfp4 = 39,
};

// Twice the value of each MXFP4 code, plus FP4_ZERO.
constexpr int FP4_ZERO = 12;
constexpr uint8_t MXFP4_VALUES[16] = {12, 13, 14, 15, 16, 18, 20, 24, 12, 11, 10, 9, 8, 6, 4, 0};

// A view of a weight matrix with `rows` outputs and `columns` inputs, in MLX's layout.
struct Weights {
  int rows, columns;
  int bits;            // 0 for floats; otherwise packed integers, with value = scale * integer + bias
  int group;           // columns that share a scale and a bias
  Format format;       // format of float weights, or of the scales and biases
  const char* values;  // row after row, `pitch` bytes apart
  const char* scales = nullptr;
  const char* biases = nullptr;
  int64_t pitch = bits ? (int64_t)columns * bits / 8 : (int64_t)columns * bytes(format);
  // If set, `values` holds GGUF blocks, and `bits`, `group`, `format`, `scales` and `biases` are unused.
  Blocks blocks = Blocks::none;
  bool is_interleaved = false;   // whether GGUF blocks are interleaved into panels (`panels.h`)

  // Whether the format is MLX's MXFP4, whose integers are indices into MXFP4_VALUES. That format has no biases, so
  // `biases` also points to the scales.
  bool is_fp4() const { return format == Format::fp4_scale; }
  // Whether the format is MLX's MXFP8 or NVFP4, whose values are 8-bit or 4-bit floats without biases.
  bool has_small_floats() const { return format == Format::small_float_scale; }
  int groups() const { return bits ? columns / group : 0; }
  // Returns a view of this matrix that starts at row `first`.
  Weights from(int64_t first) const {
    Weights w = *this;
    w.rows -= first, w.values += first * pitch;
    if (bits) w.scales += first * groups() * bytes(format), w.biases += first * groups() * bytes(format);
    return w;
  }
};

// Unpacks the integers [from, from + count) of one row, a little-endian stream of 1-bit to 8-bit values. It loads up to
// 8 bytes at a time, but never past `end`. `from` and `count` must be multiples of 8.
inline void unpack_integers(const char* row, const char* end, int bits, int from, int count, float* to) {
  // Four integers fit in one 32-bit word. Each lane holds a copy of the word, shifted left so that the lane's integer
  // is at the same bit offset in all lanes.
  constexpr int LANES = W == 4 ? 4 : 8;
  using Lanes = VectorOf<uint32_t, LANES>::type;
  Lanes shift;
  // Shift by multiplying with a power of two, because SSE has no per-lane shifts.
  for (int i = 0; i < LANES; ++i) shift[i] = 1u << (3 - i % 4) * bits;
  const uint32_t mask = (1u << bits) - 1;
  const char* at = row + (int64_t)from * bits / 8;
  for (int k = 0; k < count; k += 8, at += bits) {  // 8 integers are `bits` bytes
    uint64_t stream = 0;
    if (end - at >= 8) std::memcpy(&stream, at, 8);
    else std::memcpy(&stream, at, std::min<int64_t>(bits, end - at));
    const uint32_t low = (uint32_t)stream, high = (uint32_t)(stream >> 4 * bits);
    for (int i = 0; i < 8; i += LANES) {
      Lanes words;
      for (int lane = 0; lane < LANES; ++lane) words[lane] = i + lane < 4 ? low : high;
      const Lanes integers = words * shift >> 3 * bits & mask;
      const auto floats = __builtin_convertvector((VectorOf<int32_t, LANES>::type)integers, VectorOf<float, LANES>::type);
      std::memcpy(to + k + i, &floats, sizeof floats);
    }
  }
}

}  // namespace kernels

// A matrix of weights as MLX stores them.
#pragma once
#include "blocks.h"
#include "vectors.h"

namespace kernels {

// The bias of a group of MXFP4, in scales.
constexpr float FP4_BIAS = -MXFP4::ZERO;

// `rows` outputs times `columns` inputs, as MLX stores them.
struct Weights {
  int rows, columns;
  int bits;            // 0: plain numbers in `format`; else packed integers, value = scale * integer + bias
  int group;           // columns that share a scale and a bias
  Format format;       // of the plain numbers, or of scales and biases
  const char* values;  // row after row, `pitch` bytes apart
  const char* scales = nullptr;
  const char* biases = nullptr;
  int64_t pitch = bits ? (int64_t)columns * bits / 8 : (int64_t)columns * bytes(format);
  Blocks blocks = Blocks::none;  // else `values` are blocks of a GGUF file, and only `pitch` has a meaning besides
  bool is_interleaved = false;   // K-quants in panels (`k_blocks.h`)

  // MLX's MXFP4: the integers are indices into MXFP4_VALUES. It has no biases, so `biases` are the scales again.
  bool is_fp4() const { return format == Format::fp4_scale; }
  // MLX's MXFP8 and NVFP4: the values are floats of 8 or 4 bits. They have no biases either.
  bool has_small_floats() const { return format == Format::small_float_scale; }
  int groups() const { return bits ? columns / group : 0; }
  // The same matrix from row `first` on.
  Weights from(int64_t first) const {
    Weights w = *this;
    w.rows -= first, w.values += first * pitch;
    if (bits) w.scales += first * groups() * bytes(format), w.biases += first * groups() * bytes(format);
    return w;
  }
};

// Integers [from, from + count) of one packed row, of any width from 1 to 8 bits: a little-endian stream of bits.
// Reads up to 8 bytes from the first one's on, but none past `end`. `from` and `count` are multiples of 8.
inline void unpack_integers(const char* row, const char* end, int bits, int from, int count, float* to) {
  // Four integers fit one word. Each lane has the word, shifted so that its own integer ends at the same bit.
  constexpr int LANES = W == 4 ? 4 : 8;
  using Lanes = VectorOf<uint32_t, LANES>::type;
  Lanes shift;
  for (int i = 0; i < LANES; ++i) shift[i] = 1u << (3 - i % 4) * bits;  // as a factor: SSE shifts all lanes alike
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

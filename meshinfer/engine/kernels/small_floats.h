// Decode kernels and dequantisation for MLX's MXFP8 and NVFP4 weights.
//
// MXFP8 weights are E4M3 floats, and NVFP4 weights are E2M1. Both fit into a float16, which processors convert to
// float32 in one instruction, subnormals included. Scales are one byte: a power of two for MXFP8, E4M3 for NVFP4.
#pragma once
#include <array>

#include "weights.h"
#if defined(__AVX512F__)
#include <immintrin.h>
#endif

namespace kernels {

template <int BITS>
struct SmallFloats {
  static constexpr int GROUP = BITS == 8 ? 32 : 16, GROUP_BYTES = GROUP * BITS / 8;

  // Maps each scale byte to the float32 factor by which weights decoded with `unscaled` must be multiplied.
  static inline const std::array<float, 256> SCALES = [] {
    std::array<float, 256> scales;
    for (int byte = 0; byte < 256; ++byte) {
      const uint16_t half = (int8_t)byte * 128 & 0xbf80;
      scales[byte] = BITS == 8 ? std::ldexp(256.0f, byte - 127) : 256 * number(Format::f16, (const char*)&half);
    }
    return scales;
  }();

  // Decodes 16 weights without applying their scale. MXFP8 results are 256 times too small, which SCALES corrects.
  __attribute__((always_inline)) static void unscaled(const char* at, Floats (&to)[16 / W]) {
    using Bytes = VectorOf<uint8_t, 16>::type;
    using Shorts = VectorOf<int16_t, 8>::type;
    constexpr Bytes LOW{0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23};
    Bytes upper;  // the high byte of each float16
    if constexpr (BITS == 8) {
      upper = load<Bytes>(at);
    } else {
      constexpr Bytes VALUES{0x00, 0x38, 0x3c, 0x3e, 0x40, 0x42, 0x44, 0x46, 0x80, 0xb8, 0xbc, 0xbe, 0xc0, 0xc2, 0xc4, 0xc6};
      const auto pairs = (Shorts)VectorOf<int64_t, 2>::type{load<int64_t>(at)};
      upper = __builtin_shuffle(VALUES, __builtin_shuffle((Bytes)pairs, (Bytes)(pairs >> 4), LOW) & 15);
    }
    Shorts halves[2] = {(Shorts)__builtin_shuffle(Bytes{}, upper, LOW), (Shorts)__builtin_shuffle(Bytes{}, upper, LOW + 8)};
    if constexpr (BITS == 8)
      for (Shorts& each : halves) each = each >> 1 & (int16_t)0xbf80;
#if defined(__AVX512F__)  // join the halves in a register: going through memory would stall the load on both stores
    const __m256i joined = _mm256_set_m128i((__m128i)halves[1], (__m128i)halves[0]);
    to[0] = widen<Format::f16>((const char*)&joined);
#else
    for (int i = 0; i < 16 / W; ++i) to[i] = widen<Format::f16>((const char*)halves + i * 2 * W);
#endif
  }

  // Dequantises the columns [from, from + count) of the first row of `w`. `from` and `count` must be multiples of 16.
  static void unpack(const Weights& w, int from, int count, float* to) {
    for (int k = from; k < from + count; k += 16) {
      Floats weights[16 / W];
      unscaled(w.values + k / 8 * BITS, weights);
      for (const Floats& each : weights) store(to, each * SCALES[(uint8_t)w.scales[k / GROUP]]), to += W;
    }
  }

  // Sets out[m * stride + r] to the dot product of input m and weight row r, for `count` inputs and `rows` rows.
  static void multiply(const Weights& w, int rows, const float* const* x, int count, float* out, int64_t stride) {
    constexpr int R = 2;
    // Read rows from distant parts of the matrix, which helps the hardware prefetcher (see `FewInputs::plain_rows`).
    const int part = rows / R;
    for (int r = 0; r < part; ++r) {
      int m = 0;
      for (; m + 2 <= count; m += 2) tile<2, R>(w.from(r), part, x + m, out + m * stride + r, stride);
      if (m < count) tile<1, R>(w.from(r), part, x + m, out + m * stride + r, stride);
    }
    for (int r = R * part; r < rows; ++r)
      for (int m = 0; m < count; ++m) tile<1, 1>(w.from(r), 0, x + m, out + m * stride + r, stride);
  }

 private:
  // Multiplies M inputs by R weight rows that are `part` rows apart.
  template <int M, int R>
  __attribute__((noinline)) static void tile(const Weights& w, int64_t part, const float* const* x, float* out, int64_t stride) {
    const int groups = w.groups();
    Floats total[M][R] = {};
    for (int g = 0; g < groups; ++g)
#pragma GCC unroll 2  // without unrolling, GCC may keep the sums in memory
      for (int r = 0; r < R; ++r) {
        const char* const at = w.values + r * part * w.pitch + g * GROUP_BYTES;
        __builtin_prefetch(at + 1024);
        Floats added[M];
#pragma GCC unroll 2
        for (int k = 0; k < GROUP; k += 16) {
          Floats weights[16 / W];
          unscaled(at + k / 8 * BITS, weights);
          for (int i = 0; i < 16 / W; ++i)
            for (int m = 0; m < M; ++m) {
              const Floats product = weights[i] * load(x[m] + g * GROUP + k + i * W);
              added[m] = k || i ? added[m] + product : product;
            }
        }
        for (int m = 0; m < M; ++m) total[m][r] += added[m] * SCALES[(uint8_t)w.scales[r * part * groups + g]];
      }
    for (int m = 0; m < M; ++m)
      for (int r = 0; r < R; ++r) out[m * stride + r * part] = sum(total[m][r]);
  }
};

}  // namespace kernels

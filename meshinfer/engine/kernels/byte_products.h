// Each processor's instructions for dot products of bytes, and for looking bytes up in a table.
#pragma once
#include "vectors.h"
#if defined(__x86_64__)
#include <immintrin.h>
#endif

#define INLINE __attribute__((always_inline))

namespace kernels {

using Bytes = VectorOf<uint8_t, 4 * W>::type;
using Shorts = VectorOf<uint16_t, 2 * W>::type;
constexpr uint32_t EACH_BYTE = 0x01010101;

#if defined(__AVX512VNNI__) || defined(__AVXVNNI__)
constexpr bool HAS_VNNI = true;
#else
constexpr bool HAS_VNNI = false;
#endif
// Whether an accumulator's lane is two 16-bit sums instead of one 32-bit sum.
#if defined(__ARM_FEATURE_DOTPROD)
constexpr bool SUMS_IN_HALVES = false;
#else
constexpr bool SUMS_IN_HALVES = !HAS_VNNI;
#endif

#if defined(__AVX512F__)
#define X86(name, ...) _mm512_##name(__VA_ARGS__)
using Register = __m512i;
#elif defined(__AVX2__)
#define X86(name, ...) _mm256_##name(__VA_ARGS__)
using Register = __m256i;
#elif defined(__x86_64__)
#define X86(name, ...) _mm_##name(__VA_ARGS__)
using Register = __m128i;
#endif

// Adds two accumulators. Halves wrap around on overflow, so only their final values must fit 16 bits.
inline Ints added(Ints a, Ints b) { return SUMS_IN_HALVES ? (Ints)((Shorts)a + (Shorts)b) : a + b; }
inline Ints negated(Ints sum) { return SUMS_IN_HALVES ? (Ints) - (Shorts)sum : -sum; }

// Adds the dot product of four weights and four signed inputs to each lane of the accumulator `sum`.
//
// Weights are below 128, or unsigned with VNNI. Without VNNI they may be signed instead, which is slower on x86.
template <bool IS_SIGNED = false>
INLINE inline Ints add_fours(Ints sum, Words weights, Ints inputs) {
#if defined(__x86_64__)
  Register w = (Register)weights, x = (Register)inputs;
#if defined(__AVX512VNNI__)
  return (Ints)_mm512_dpbusd_epi32((Register)sum, w, x);
#elif defined(__AVXVNNI__)
  return (Ints)_mm256_dpbusd_avx_epi32((Register)sum, w, x);
#elif defined(__AVX512F__)
  if constexpr (IS_SIGNED) x = _mm512_mask_sub_epi8(x, _mm512_movepi8_mask(w), Register{}, x);
#else
  if constexpr (IS_SIGNED) x = X86(sign_epi8, x, w);
#endif
  return added(sum, (Ints)X86(maddubs_epi16, IS_SIGNED ? X86(abs_epi8, w) : w, x));
#else
  const int8x16_t w = (int8x16_t)weights, x = (int8x16_t)inputs;
#if defined(__ARM_FEATURE_DOTPROD)
  return vdotq_s32(sum, w, x);
#else
  return added(sum, (Ints)vpaddq_s16(vmull_s8(vget_low_s8(w), vget_low_s8(x)), vmull_high_s8(w, x)));
#endif
#endif
}

// All bits of each negative byte.
INLINE inline Words negative_bytes(Words bytes) { return (Words)((Bytes)bytes > 127); }

// Converts a small integer to the form that `scaled_fours` takes.
INLINE inline Ints scale_for_fours(Ints scale) { return SUMS_IN_HALVES ? (scale & 0xffff) | scale << 16 : scale; }

// Multiplies an accumulator by a scale, giving one 32-bit integer per lane.
INLINE inline Ints scaled_fours(Ints sum, Ints scale) {
  if constexpr (!SUMS_IN_HALVES) return sum * scale;
#if defined(__x86_64__)
  return (Ints)X86(madd_epi16, (Register)sum, (Register)scale);
#else
  const int16x8_t a = (int16x8_t)sum, b = (int16x8_t)scale;
  return vpaddq_s32(vmull_s16(vget_low_s16(a), vget_low_s16(b)), vmull_high_s16(a, b));
#endif
}

// Broadcasts a word to all lanes. A float broadcast is used, because it needs no arithmetic unit on AMD's processors.
INLINE inline Ints in_all_lanes(const int32_t* word) {
#if defined(__AVX2__) && !defined(__AVX512F__)
  Ints lanes = (Ints)__builtin_ia32_vbroadcastss256((const float*)word);
#else
  Ints lanes = *word - Ints{};
#endif
  KEEP_IN_ORDER(lanes);
  return lanes;
}

// Repeats 16 bytes across a register.
INLINE inline Words in_all_quarters(const void* bytes) {
#if defined(__AVX512F__)
  return (Words)_mm512_maskz_broadcast_i32x4(-1, load<__m128i>(bytes));
#elif defined(__AVX2__)
  return (Words)_mm256_broadcastsi128_si256(load<__m128i>(bytes));
#else
  return load<Words>(bytes);
#endif
}

// Replaces each byte of `indices`, which is below 16, by that byte of the table in the same 16 bytes of `tables`.
INLINE inline Words looked_up(Words tables, Words indices) {
#if defined(__x86_64__)
  return (Words)X86(shuffle_epi8, (Register)tables, (Register)indices);
#else
  return (Words)vqtbl1q_u8((uint8x16_t)tables, (uint8x16_t)indices);
#endif
}

// The vector whose lane i is lane(i).
template <class Lane>
INLINE constexpr Words by_lane(Lane lane) {
  return [&]<uint32_t... I>(std::integer_sequence<uint32_t, I...>) INLINE { return Words{(uint32_t)lane(I)...}; }(std::make_integer_sequence<uint32_t, W>());
}

// Takes byte b of a lane from `set` if bit 4j + b of that lane of `bits` is set, and otherwise from `clear`.
INLINE inline Words by_bits(Words bits, int j, Words set, Words clear) {
  const Words own = looked_up(bits, by_lane([](int lane) { return EACH_BYTE * (lane % 4 * 4); }) + EACH_BYTE * (j / 2));
  const Words wanted = Words{} + (0x08040201u << j % 2 * 4);
#if defined(__AVX512F__)
  return (Words)_mm512_mask_blend_epi8(_mm512_test_epi8_mask((Register)own, (Register)wanted), (Register)clear, (Register)set);
#else
  return (Words)((Bytes)(own & wanted) == 0 ? (Bytes)clear : (Bytes)set);
#endif
}

// Packs four registers of small integers into one of bytes, in order.
INLINE inline Ints narrowed(const Ints (&wide)[4]) {
#if defined(__x86_64__)
  const Register* const r = (const Register*)wide;
  const Ints mixed = (Ints)X86(packs_epi16, X86(packs_epi32, r[0], r[1]), X86(packs_epi32, r[2], r[3]));
  return __builtin_shuffle(mixed, by_lane([](int i) { return i % (W / 4) * 4 + i / (W / 4); }));
#else
  const auto halves = [&](int i) { return (int8x16_t)vuzp1q_s16((int16x8_t)wide[i], (int16x8_t)wide[i + 1]); };
  return (Ints)vuzp1q_s8(halves(0), halves(2));
#endif
}

// Calls step(0) ... step(COUNT - 1), unrolled early enough for GCC to keep arrays in registers.
template <int COUNT, class Step>
INLINE inline void unrolled(const Step& step) {
  [&]<int... I>(std::integer_sequence<int, I...>) INLINE { (step(I), ...); }(std::make_integer_sequence<int, COUNT>());
}

}  // namespace kernels

// The layout in which quantised weights are multiplied. A *panel* is PANEL_ROWS rows, interleaved in 32-bit words:
//
//   file    row 0: w0 w1 w2 …      panel   w0 of rows 0 1 2 …, w1 of rows 0 1 2 …
//           row 1: w0 w1 w2 …
//
// Each SIMD lane thus holds a different row, so products need no shuffles or horizontal sums. A panel occupies the same
// memory as its rows, and does not depend on the rest of the matrix.
//
// A type's *reader* reads one section of W rows, which are half of a panel. It derives from `Block`, and adds:
//
//   FORM          see `Form`
//   four(i)       the integers of the section's columns 4i to 4i + 3, as bytes
//   factor()      a float for the whole section
//   scale(g)      a small integer for group g, if the section has several groups
//   minimum(g)    a float for group g, if the type has minima
//
// A reader with `codes` gets them filled by `look_up` first.
//
// weight = factor * scale * (integer - zero) + minimum
#pragma once
#include "byte_products.h"
#include "quantised.h"

namespace kernels {

// What the arithmetic must know of a type. Types with equal forms share their rounded inputs.
struct Form {
  int section, group;
  int span;  // columns that are summed before they are scaled
  int zero;
  bool has_minima, is_signed;
  bool is_even_odd = false;  // whether two words of `four` hold the columns 0 2 4 6 and 1 3 5 7
};

// The zero of integers that need all 8 bits. They are unsigned with VNNI, and otherwise signed.
constexpr int WIDE_ZERO = HAS_VNNI ? 128 : 0;

// `largest` bounds the magnitude of integer - zero.
constexpr Form form(int section, int group, int largest, int zero, bool has_minima = false) {
  int span = group;
  while (SUMS_IN_HALVES && span / 2 * largest * 127 > INT16_MAX) span /= 2;
  return {section, group, span, zero, has_minima, largest > 64 && !HAS_VNNI};
}

// Moves the BITS bits at bit `from` of each byte to bit `to`, and clears all other bits.
template <int BITS>
INLINE inline Words field(Words bytes, int from, int to = 0) {
  return (from > to ? bytes >> (from - to) : bytes << (to - from)) & (EACH_BYTE * ((1 << BITS) - 1) << to);
}
// The i-th signed byte of each word.
INLINE inline Ints byte_of(Words words, int i) { return (Ints)(words << (24 - 8 * i)) >> 24; }
INLINE inline Floats floats(Ints integers) { return __builtin_convertvector(integers, Floats); }

// Converts the float16 in the lower half of each word.
INLINE inline Floats from_halves(Words words) {
  const Halves halves = __builtin_convertvector(words, Halves);
  return widen<Format::f16>((const char*)&halves);
}

// Half of 2^(exponent - 127), the scale of MXFP4, whose values are stored doubled.
INLINE inline Floats fp4_factor(Words exponents) { return (Floats)(exponents < 2 ? (exponents + 1) << 21 : (exponents - 1) << 23); }

// Reads 16 bytes from each of W rows. Lane r of words[j] becomes word j of row r.
INLINE inline void read_four_words(const char* at, int64_t pitch, Words (&words)[4]) {
  Words rows[4];
  unrolled<4>([&](int j) INLINE {
    const char* const row = at + j * pitch;
#if defined(__AVX512F__)
    __m512i four = _mm512_maskz_broadcast_i32x4(-1, load<__m128i>(row));
    for (int q = 1; q < 4; ++q) four = _mm512_mask_broadcast_i32x4(four, 15 << 4 * q, load<__m128i>(row + 4 * q * pitch));
    rows[j] = (Words)four;
#elif defined(__AVX2__)
    rows[j] = (Words)_mm256_loadu2_m128i((const __m128i*)(row + 4 * pitch), (const __m128i*)row);
#else
    rows[j] = load<Words>(row);
#endif
  });
  constexpr Words SINGLES = by_lane([](int i) { return i / 4 * 4 + i % 4 / 2 + i % 2 * W; });
  constexpr Words PAIRS = by_lane([](int i) { return i / 4 * 4 + i % 2 + i % 4 / 2 * W; });
  unrolled<2>([&](int half) INLINE {
    const Words ab = __builtin_shuffle(rows[0], rows[1], SINGLES + 2 * half), cd = __builtin_shuffle(rows[2], rows[3], SINGLES + 2 * half);
    words[2 * half] = __builtin_shuffle(ab, cd, PAIRS), words[2 * half + 1] = __builtin_shuffle(ab, cd, PAIRS + 2);
  });
}

// A block of WEIGHTS weights in BYTES bytes. It begins or ends with FACTORS numbers of SIZE bytes, which are interleaved
// one by one. The rest are words.
template <int WEIGHTS_, int BYTES_, int FACTORS, bool ENDS_WITH_FACTORS = false, int SIZE = 2>
struct Block {
  static constexpr int WEIGHTS = WEIGHTS_, BYTES = BYTES_, WORDS = (BYTES - FACTORS * SIZE) / 4;
  static constexpr int FACTORS_AT = ENDS_WITH_FACTORS ? 4 * WORDS : 0, WORDS_AT = ENDS_WITH_FACTORS ? 0 : FACTORS * SIZE;
  static constexpr int DIRECT_PLANES = MOST_DIRECT_PLANES;  // each count takes compile time
  const char* at;
  int64_t h;  // which section of the block
  int part;   // which half of the panel

  INLINE Words word(int64_t i) const { return load<Words>(at + (WORDS_AT + 4 * i) * PANEL_ROWS + 4 * part * W); }
  INLINE const char* factors(int i) const { return at + (FACTORS_AT + SIZE * i) * PANEL_ROWS + SIZE * part * W; }
  INLINE Floats factor(int i = 0) const { return widen<Format::f16>(factors(i)); }

  // Interleaves the columns [from, to) of the first PANEL_ROWS rows.
  static void interleave(const Weights& w, int from, int to, char* __restrict panel, Prefetch& cursor) {
    Prefetch ahead = cursor;
    const int64_t pitch = w.pitch;
    const char* block = w.values + from / WEIGHTS * BYTES;
    for (int k = from; k < to; k += WEIGHTS, block += BYTES, panel += BYTES * PANEL_ROWS) {
      for (int part = 0; part < 2; ++part)
        for (int next = 0; next < WORDS; next += 4) {
          const int i = std::min(next, WORDS - 4);
          Words words[4];
          read_four_words(block + part * W * pitch + WORDS_AT + 4 * i, pitch, words), ahead.fetch();
          for (int j = 0; j < 4; ++j) std::memcpy(panel + (WORDS_AT + 4 * (i + j)) * PANEL_ROWS + 4 * part * W, &words[j], 4 * W);
        }
      for (int at = FACTORS_AT; at < FACTORS_AT + FACTORS * SIZE; at += SIZE)
        for (int r = 0; r < PANEL_ROWS; ++r) std::memcpy(panel + at * PANEL_ROWS + SIZE * r, block + r * pitch + at, SIZE);
    }
    cursor = ahead;
  }

  static void restore(const char* panel, char* rows, int64_t pitch) {
    for (int64_t at = 0, size; at < pitch; at += size) {
      size = at % BYTES >= WORDS_AT && at % BYTES < WORDS_AT + 4 * WORDS ? 4 : SIZE;
      for (int r = 0; r < PANEL_ROWS; ++r) std::memcpy(rows + r * pitch + at, panel + at * PANEL_ROWS + size * r, size);
    }
  }
};

// The values of the 4-bit codes of IQ4, and the doubled values of MXFP4, each plus its zero.
INLINE inline Words fp4_values(Words codes) { return looked_up(in_all_quarters(MXFP4_VALUES), codes); }
INLINE inline Words iq4_values(Words codes) {
  static constexpr int8_t VALUES[16] = {-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113};
  return looked_up(in_all_quarters(VALUES) ^ EACH_BYTE * WIDE_ZERO, codes);
}

}  // namespace kernels

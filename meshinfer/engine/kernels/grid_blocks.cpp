// Readers for GGUF's IQ1, IQ2 and IQ3 types. Their blocks hold indices into a *grid*, whose entries are 4 or 8 weights.
//
// An entry is packed into four nibbles, which index the type's few distinct values. A grid then has 0.5 to 4 KiB.
#include "panel_kernels.h"

namespace kernels {
namespace {

constexpr int ZERO = 64;  // above the largest value of any grid

template <int ENTRIES, int LENGTH>
struct Grid {
  // Nibble j of an entry stands for weight j, and with 8 weights also for weight j + 4.
  alignas(64) static inline uint16_t packed[ENTRIES];
  static inline uint8_t values[LENGTH / 4][16];  // by nibble, plus ZERO

  static void set(const int8_t* grid, int times) {
    std::vector<int8_t> known(grid, grid + ENTRIES * LENGTH);
    std::sort(known.begin(), known.end()), known.erase(std::unique(known.begin(), known.end()), known.end());
    const auto code = [&](int8_t value) { return std::find(known.begin(), known.end(), value) - known.begin(); };
    for (int entry = 0; entry < ENTRIES; ++entry, grid += LENGTH)
      for (int j = 0; j < 4; ++j) {
        const uint32_t nibble = code(grid[j]) + (LENGTH == 8 ? 4 * code(grid[j + 4]) : 0);
        packed[entry] |= nibble << (j % 2 * 8 + j / 2 * 4);
        for (int k = 0; k < LENGTH / 4; ++k) values[k][nibble] = ZERO + times * grid[j + 4 * k];
      }
  }

#if defined(__AVX512F__)
  // A permutation looks up 64 entries. With a mask, it leaves the other indices for the next one.
  template <int COUNT>
  INLINE static __m512i among(const __m512i* entries, __m512i indices) {
    const __mmask32 is_upper = _mm512_test_epi16_mask(indices, _mm512_set1_epi16(COUNT / 2));
    if constexpr (COUNT > 128)
      return _mm512_mask_blend_epi16(is_upper, among<COUNT / 2>(entries, indices), among<COUNT / 2>(entries + COUNT / 64, indices));
    const __m512i upper = _mm512_mask2_permutex2var_epi16(entries[2], indices, is_upper, entries[3]);
    return _mm512_mask2_permutex2var_epi16(entries[0], upper, _mm512_testn_epi16_mask(indices, _mm512_set1_epi16(64)), entries[1]);
  }
#endif

  // Replaces the two 16-bit indices in each lane by their entries.
  template <int COUNT>
  INLINE static void look_up(Words (&codes)[COUNT]) {
#if defined(__AVX512F__)
    if constexpr (ENTRIES <= 1024) return unrolled<COUNT>([&](int n) INLINE { codes[n] = (Words)among<ENTRIES>((const __m512i*)packed, (__m512i)codes[n]); });
#endif
    // Scalar loads are faster than gathers, and than the 32 permutations for the largest grid.
    uint64_t each[COUNT * W / 2];
    std::memcpy(each, codes, sizeof each);
#pragma GCC unroll 4
    for (uint64_t& four : each) {
      const auto entry = [&](int i) INLINE { return (uint64_t)packed[(uint16_t)(four >> 16 * i)] << 16 * i; };
      uint64_t found = entry(0) | entry(1) | entry(2) | entry(3);
      asm("" : "+r"(found));  // stops GCC from vectorising the loop
      four = found;
    }
    std::memcpy(codes, each, sizeof each);
  }
};

// Negates the weights 4j to 4j + 3 whose bits are set in `signs`.
INLINE inline Words with_signs(Words four, Words signs, int j) {
  return by_bits(signs, j, (Words)(2 * ZERO - (Bytes)four), four);
}

// Completes the seven signs in each byte. The eighth makes the number of negative weights even.
INLINE inline Words with_parity(Words sevens) {
  static constexpr uint8_t PARITY[16] = {0, 128, 128, 0, 128, 0, 0, 128, 128, 0, 0, 128, 0, 128, 128, 0};
  return sevens | looked_up(in_all_quarters(PARITY), field<4>(sevens ^ sevens >> 4, 0));
}
// The signs of a word that has four fields of seven bits.
INLINE inline Words signs_of_sevens(Words word) {
  const Words pairs = (word & 0x3fff) | (word << 2 & 0x3fff0000);
  return with_parity((pairs & 0x007f007f) | (pairs << 1 & 0x7f007f00));
}
// Bytes `first` and `first` + 2 of each word, as 16-bit numbers.
INLINE inline Words two_bytes(Words word, int first) { return word >> 8 * first & 0x00ff00ff; }
INLINE inline Ints odd(Words n) { return (Ints)(2 * n + 1); }

// A reader adds indices(c, n): those of two entries among the section's columns 32c to 32c + 31, two entries apart. The
// first is entry 0, 1, 4 or 5 of those columns, by n.
template <int BYTES, int ENTRIES, int LENGTH, int DIVISOR, int FACTORS = 1>
struct GridBlock : Block<256, BYTES, FACTORS> {
  using Own = Grid<ENTRIES, LENGTH>;
  static constexpr int DIRECT_PLANES = 1, EACH = 16 / LENGTH;
  Words codes[4 * EACH];

  INLINE void look_up(const auto& reader) {
    unrolled<4 * EACH>([&](int i) INLINE { codes[i] = reader.indices(i / EACH, i % EACH); });
    Own::look_up(codes);
  }
  INLINE Floats factor() const { return Block<256, BYTES, FACTORS>::factor() * (1.0f / DIVISOR); }
  INLINE Words in_grid(int i) const {
    const int entry = i * 4 / LENGTH;
    const Words both = codes[entry / 4 * 2 + entry % 2], own = entry & 2 ? both >> 16 : both & 0xffff;
    return looked_up(in_all_quarters(Own::values[i % (LENGTH / 4)]), field<4>(own | own << 12, 0));
  }
};

struct IQ2XXS : GridBlock<66, 256, 8, 8> {
  static constexpr Form FORM = form(128, 32, 43, ZERO);
  INLINE Words indices(int c, int n) const { return two_bytes(word(8 * h + 2 * c), n); }
  INLINE Words four(int i) const { return with_signs(in_grid(i), signs_of_sevens(word(8 * h + i / 8 * 2 + 1)), i % 8); }
  INLINE Ints scale(int g) const { return odd(word(8 * h + 2 * g + 1) >> 28); }
};

struct IQ2XS : GridBlock<74, 512, 8, 8> {
  static constexpr Form FORM = form(128, 16, 43, ZERO);
  INLINE Words halves(int c, int n) const {
    const Words a = word(8 * h + 2 * c), b = word(8 * h + 2 * c + 1);
    return n ? a >> 16 | (b & 0xffff0000) : (a & 0xffff) | b << 16;
  }
  INLINE Words indices(int c, int n) const { return halves(c, n) & 0x01ff01ff; }
  INLINE Words four(int i) const {
    return with_signs(in_grid(i), with_parity((halves(i / 8, 0) >> 9 & 0x007f007f) | (halves(i / 8, 1) >> 1 & 0x7f007f00)), i % 8);
  }
  INLINE Ints scale(int g) const { return odd(word(16 + h) >> 4 * g & 15); }
};

struct IQ2S : GridBlock<82, 1024, 8, 8> {
  static constexpr Form FORM = form(128, 16, 43, ZERO);
  INLINE Words indices(int c, int n) const {
    const Words high = word(16 + h) >> 8 * c & 255;
    return two_bytes(word(4 * h + c), n) | ((high | high << 12) << (8 - 2 * n) & 0x03000300);
  }
  INLINE Words four(int i) const { return with_signs(in_grid(i), word(8 + 4 * h + i / 8), i % 8); }
  INLINE Ints scale(int g) const { return odd(word(18 + h) >> 4 * g & 15); }
};

struct IQ3XXS : GridBlock<98, 256, 4, 4> {
  static constexpr Form FORM = form(128, 32, 62, ZERO);
  INLINE Words indices(int c, int n) const { return two_bytes(word(8 * h + 2 * c + n / 2), n % 2); }
  INLINE Words four(int i) const { return with_signs(in_grid(i), signs_of_sevens(word(16 + 4 * h + i / 8)), i % 8); }
  INLINE Ints scale(int g) const { return odd(word(16 + 4 * h + g) >> 28); }
};

struct IQ3S : GridBlock<110, 512, 4, 1> {
  static constexpr Form FORM = form(128, 32, 15, ZERO);
  INLINE Words indices(int c, int n) const {
    const Words high = word(16 + h) >> 8 * c & 255;
    return two_bytes(word(8 * h + 2 * c + n / 2), n % 2) | ((high | high << 14) << (8 - n / 2 * 4 - n % 2) & 0x01000100);
  }
  INLINE Words four(int i) const { return with_signs(in_grid(i), word(18 + 4 * h + i / 8), i % 8); }
  INLINE Ints scale(int g) const { return odd(word(26) >> 16 * h >> 4 * g & 15); }
};

// The grid of both IQ1 types has the values -1, 0 and 1, which are shifted by an eighth. Both are multiplied by 8 here.
INLINE inline Words shifted(Words four, Words is_down) { return four + (is_down ? -EACH_BYTE - Words{} : EACH_BYTE - Words{}); }

struct IQ1S : GridBlock<50, 2048, 8, 8> {
  static constexpr Form FORM = form(128, 32, 9, ZERO);
  INLINE Words high(int c) const { return word(8 + 2 * h + c / 2) >> c % 2 * 16; }
  INLINE Words indices(int c, int n) const {
    return two_bytes(word(4 * h + c), n) | (((high(c) & 63) | (high(c) << 10 & 0x3f0000)) << (8 - 3 * n) & 0x07000700);
  }
  INLINE Words four(int i) const { return shifted(in_grid(i), high(i / 8) & 0x8000); }
  INLINE Ints scale(int g) const { return odd(high(g) >> 12 & 7); }
};

struct IQ1M : GridBlock<56, 2048, 8, 8, 0> {
  static constexpr Form FORM = form(128, 16, 9, ZERO);
  INLINE Words high(int c) const { return word(8 + 2 * h + c / 2) >> c % 2 * 16; }
  INLINE Words indices(int c, int n) const {
    return two_bytes(word(4 * h + c), n) | (((high(c) & 255) | (high(c) << 8 & 0xff0000)) << (8 - 4 * n) & 0x07000700);
  }
  INLINE Words four(int i) const { return shifted(in_grid(i), high(i / 8) & 8 << i % 8 / 2 * 4); }
  INLINE Ints scale(int g) const { return odd(word(12 + h) >> (g / 4 * 16 + g % 4 * 3) & 7); }
  // The factor's nibbles are the top ones of the four 16-bit words of scales.
  INLINE Floats factor() const {
    const Words a = word(12), b = word(13);
    return from_halves((a >> 12 & 0xf) | (a >> 24 & 0xf0) | (b >> 4 & 0xf00) | (b >> 16 & 0xf000)) * 0.125f;
  }
};

}  // namespace

void set_grid(Blocks blocks, const int8_t* values) {
  if (blocks == Blocks::iq1_s || blocks == Blocks::iq1_m) IQ1S::Own::set(values, 8);
  if (blocks == Blocks::iq2_xxs) IQ2XXS::Own::set(values, 1);
  if (blocks == Blocks::iq2_xs) IQ2XS::Own::set(values, 1);
  if (blocks == Blocks::iq2_s) IQ2S::Own::set(values, 1);
  if (blocks == Blocks::iq3_xxs) IQ3XXS::Own::set(values, 1);
  if (blocks == Blocks::iq3_s) IQ3S::Own::set(values, 1);
}

std::span<const QuantisedType> grid_types() {
  static constexpr QuantisedType TYPES[] = {
      kernels_for<IQ1S>("iq1_s", Blocks::iq1_s),       kernels_for<IQ1M>("iq1_m", Blocks::iq1_m), kernels_for<IQ2XXS>("iq2_xxs", Blocks::iq2_xxs),
      kernels_for<IQ2XS>("iq2_xs", Blocks::iq2_xs),    kernels_for<IQ2S>("iq2_s", Blocks::iq2_s), kernels_for<IQ3XXS>("iq3_xxs", Blocks::iq3_xxs),
      kernels_for<IQ3S>("iq3_s", Blocks::iq3_s)};
  return TYPES;
}

}  // namespace kernels

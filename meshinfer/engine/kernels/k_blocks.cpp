// Readers for GGUF's K-quants and IQ4_XS: blocks of 256 weights, with a small integer scale for each 16 or 32.
//
// llama.cpp defines the layouts of all GGUF types in ggml-common.h.
#include "panel_kernels.h"

namespace kernels {
namespace {

// Q3_K and Q6_K have the same zero, so that they share their inputs. Q4_K and Q5_K do too.
constexpr int ZERO = 32;

struct Q2K : Block<256, 84, 2, true> {
  static constexpr Form FORM = form(128, 16, 3, 0, true);
  INLINE Words four(int i) const { return field<2>(word(4 + 8 * h + i % 8), i / 8 * 2); }
  INLINE Ints scale(int g) const { return (Ints)(word(2 * h + g / 4) >> g % 4 * 8 & 15); }
  INLINE Floats minimum(int g) const { return floats((Ints)(word(2 * h + g / 4) >> (g % 4 * 8 + 4) & 15)) * -factor(1); }
};

struct Q3K : Block<256, 110, 1, true> {
  static constexpr Form FORM = form(128, 16, 4, ZERO);
  INLINE Words four(int i) const {
    const Words three = field<2>(word(8 + 8 * h + i % 8), i / 8 * 2) | field<1>(word(i % 8) >> 4 * h, i / 8, 2);
    return three + EACH_BYTE * (ZERO - 4);
  }
  INLINE Ints scale(int g) const {
    const Words six = field<4>(word(24 + g / 4) >> 4 * h, 0) | field<2>(word(26) >> 4 * h, g / 4 * 2, 4);
    return byte_of((Words)((Bytes)six - 32), g % 4);
  }
};

template <int BITS>
struct Q4OrQ5K : Block<256, BITS == 4 ? 144 : 176, 2> {
  static constexpr Form FORM = form(128, 32, (1 << BITS) - 1, 0, true);
  INLINE Words four(int i) const {
    const Words low = field<4>(this->word((BITS == 4 ? 3 : 11) + 16 * this->h + i / 16 * 8 + i % 8), i / 8 % 2 * 4);
    return BITS == 4 ? low : low | field<1>(this->word(3 + i % 8) >> 4 * this->h, i / 8, 4);
  }
  INLINE Ints scale(int g) const { return byte_of(six_bits(0), g); }
  INLINE Floats minimum(int g) const { return floats(byte_of(six_bits(1), g)) * -this->factor(1); }
  // The section's four scales (0) or minima (1).
  INLINE Words six_bits(int which) const {
    return this->h ? field<4>(this->word(2), 4 * which) | field<2>(this->word(which), 6, 4) : field<6>(this->word(which), 0);
  }
};

struct Q6K : Block<256, 210, 1, true> {
  static constexpr Form FORM = form(128, 16, 32, ZERO);
  INLINE Words four(int i) const { return field<4>(word(16 * h + i % 16), i / 16 * 4) | field<2>(word(32 + 8 * h + i % 8), i / 8 * 2, 4); }
  INLINE Ints scale(int g) const { return byte_of(word(48 + 2 * h + g / 4), g % 4); }
};

// Its weights need all 8 bits. Without VNNI, integer scales would then cost more than they save, so a section is one group.
// The upper bits of the scales follow the factor, and are interleaved like a second one.
struct IQ4XS : Block<256, 136, 2> {
  static constexpr Form FORM = form(32, 32, 127, WIDE_ZERO);
  INLINE Words four(int i) const { return iq4_values(field<4>(word(1 + 4 * h + i % 4), i / 4 * 4)); }
  INLINE Floats factor() const {
    const Words high = (Words)widen<Format::bf16>(factors(1)) >> (16 + 2 * h);
    return floats((Ints)((word(0) >> 4 * h & 15) | (high & 3) << 4) - 32) * Block::factor();
  }
};

}  // namespace

std::span<const QuantisedType> k_types() {
  static constexpr QuantisedType TYPES[] = {
      kernels_for<Q2K>("q2_k", Blocks::q2_k),        kernels_for<Q3K>("q3_k", Blocks::q3_k), kernels_for<Q4OrQ5K<4>>("q4_k", Blocks::q4_k),
      kernels_for<Q4OrQ5K<5>>("q5_k", Blocks::q5_k), kernels_for<Q6K>("q6_k", Blocks::q6_k), kernels_for<IQ4XS>("iq4_xs", Blocks::iq4_xs)};
  return TYPES;
}

}  // namespace kernels

// Readers for GGUF's blocks of 32 weights. As in llama.cpp, each 32 inputs have their own scale too.
#include "panel_kernels.h"

namespace kernels {
namespace {

// The low nibbles of 16 bytes are the first 16 weights, and the high nibbles the others.
template <class Reader>
INLINE inline Words nibbles(const Reader& block, int i) {
  return field<4>(block.word(Reader::WORDS - 4 + i % 4), i / 4 * 4);
}

template <int BITS, bool HAS_MINIMA>
struct Q4OrQ5 : Block<32, 4 * BITS + 2 + 2 * HAS_MINIMA, 1 + HAS_MINIMA> {
  static constexpr int HALF = 1 << (BITS - 1);
  static constexpr Form FORM = HAS_MINIMA ? form(32, 32, 2 * HALF - 1, 0, true) : form(32, 32, HALF, HALF);
  INLINE Words four(int i) const {
    if constexpr (BITS == 4) return nibbles(*this, i);
    return by_bits(this->word(0), i, (Words)((Bytes)nibbles(*this, i) + 16), nibbles(*this, i));
  }
  INLINE Floats minimum(int) const { return this->factor(1); }
};

struct Q8 : Block<32, 34, 1> {
  static constexpr Form FORM = form(32, 32, 128, WIDE_ZERO);
  INLINE Words four(int i) const { return word(i) ^ EACH_BYTE * WIDE_ZERO; }
};

struct IQ4NL : Block<32, 18, 1> {
  static constexpr Form FORM = form(32, 32, 127, WIDE_ZERO);
  INLINE Words four(int i) const { return iq4_values(nibbles(*this, i)); }
};

struct MXFP4 : Block<32, 17, 1, false, 1> {
  static constexpr Form FORM = form(32, 32, FP4_ZERO, FP4_ZERO);
  INLINE Words four(int i) const { return fp4_values(nibbles(*this, i)); }
  INLINE Floats factor() const { return fp4_factor((Words)widen_bytes(factors(0)) & 255); }
};

}  // namespace

std::span<const QuantisedType> small_types() {
  // GGUF's MXFP4 has a suffix, because MLX's own `mxfp4` keeps its scales in a separate array.
  static constexpr QuantisedType TYPES[] = {
      kernels_for<Q4OrQ5<4, false>>("q4_0", Blocks::q4_0), kernels_for<Q4OrQ5<4, true>>("q4_1", Blocks::q4_1),
      kernels_for<Q4OrQ5<5, false>>("q5_0", Blocks::q5_0), kernels_for<Q4OrQ5<5, true>>("q5_1", Blocks::q5_1),
      kernels_for<Q8>("q8_0", Blocks::q8_0),               kernels_for<IQ4NL>("iq4_nl", Blocks::iq4_nl),
      kernels_for<MXFP4>("mxfp4_gguf", Blocks::mxfp4)};
  return TYPES;
}

}  // namespace kernels

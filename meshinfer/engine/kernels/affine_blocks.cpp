// Readers for MLX's affine quantisation and MXFP4. A row is one stream of integers; scales and biases are separate arrays.
//
// These weights are interleaved during each product, because a model's own code may read them too. That yields blocks of
// one section each, which begin with a float32 scale and bias.
#include "panel_kernels.h"

namespace kernels {
namespace {

// Converts the i-th number of each word.
INLINE inline Floats number_in(Words words, int i, Format format) {
  if (format == Format::bf16) return (Floats)(i ? words & 0xffff0000 : words << 16);
  if (format == Format::f32) return (Floats)words;
  return format == Format::f16 ? from_halves(words >> 16 * i) : fp4_factor(words >> 8 * i & 255);
}

// Writes the scale or bias of each section in the columns [from, to). Those of two sections are `step` bytes apart.
template <Format F>
void interleave_numbers(const Weights& w, const char* numbers, int from, int to, int section, char* panel, int64_t step) {
  constexpr int IN_WORD = 4 / bytes(F);
  const int64_t pitch = w.groups() * bytes(F);
  const int repeats = w.group / section, groups = (to - from) / w.group;
  numbers += from / w.group * bytes(F);
  const char* const next = numbers + PANEL_ROWS * pitch + from / w.group * bytes(F) * (PANEL_ROWS - 1);
  for (int at = 0; at < groups * bytes(F) * PANEL_ROWS; at += 64) __builtin_prefetch(next + at, 0, 2);
  for (int first = 0; first < groups; first += 4 * IN_WORD)
    for (int part = 0; part < 2; ++part) {
      Words words[4];
      read_four_words(numbers + part * W * pitch + first * bytes(F), pitch, words);
      char* at = panel + first * repeats * step + 4 * part * W;
      if (repeats == 1 && first + 4 * IN_WORD <= groups)
        unrolled<4 * IN_WORD>([&](int i) INLINE { store((float*)(at + i * step), number_in(words[i / IN_WORD], i % IN_WORD, F)); });
      else
        for (int i = 0; i < std::min(4 * IN_WORD, groups - first); ++i)
          for (int r = 0; r < repeats; ++r, at += step) store((float*)at, number_in(words[i / IN_WORD], i % IN_WORD, F));
    }
}

template <int BITS, int SECTION, int FACTORS>
struct AffineBlock : Block<SECTION, SECTION * BITS / 8 + 4 * FACTORS, FACTORS, false, 4> {
  static constexpr int WORDS = SECTION * BITS / 32, STEP = 4 * (WORDS + FACTORS) * PANEL_ROWS;
  INLINE Floats factor() const { return load(this->factors(0)); }

  // May read up to 15 bytes past the end of a row.
  static void interleave(const Weights& w, int from, int to, char* __restrict panel, Prefetch& cursor) {
    const auto numbers = w.format == Format::bf16  ? interleave_numbers<Format::bf16>
                         : w.format == Format::f16 ? interleave_numbers<Format::f16>
                         : w.is_fp4()              ? interleave_numbers<Format::fp4_scale>
                                                   : interleave_numbers<Format::f32>;
    for (int i = 0; i < FACTORS; ++i) numbers(w, i ? w.biases : w.scales, from, to, SECTION, panel + 4 * i * PANEL_ROWS, STEP);
    Prefetch ahead = cursor;
    const int64_t pitch = w.pitch;
    const unsigned count = (to - from) * BITS / 32;
    for (int part = 0; part < 2; ++part) {
      const char* at = w.values + part * W * pitch + from * BITS / 8;
      char* const own = panel + 4 * (FACTORS * PANEL_ROWS + part * W);
      for (unsigned i = 0; i < count; i += 4, at += 16) {
        Words words[4];
        read_four_words(at, pitch, words), ahead.fetch();
        unrolled<4>([&](unsigned j) INLINE {
          if constexpr (WORDS % 4 == 0) std::memcpy(own + i / WORDS * STEP + 4 * (i % WORDS + j) * PANEL_ROWS, &words[j], 4 * W);
          else if (i + j < count) std::memcpy(own + (i + j) / WORDS * STEP + 4 * ((i + j) % WORDS) * PANEL_ROWS, &words[j], 4 * W);
        });
      }
    }
    cursor = ahead;
  }
};

constexpr Form even_odd(Form f, bool is_even_odd = true) { return f.is_even_odd = is_even_odd, f; }

template <int BITS, int SECTION>
struct Affine : AffineBlock<BITS, SECTION, 2> {
  static constexpr Form FORM = even_odd(form(SECTION, SECTION, BITS == 8 ? 128 : (1 << BITS) - 1, 0, true), BITS == 4);
  INLINE Words four(int i) const {
    if constexpr (BITS == 8) return this->word(i) ^ EACH_BYTE * 128 * FORM.is_signed;
    if constexpr (BITS == 4) return field<4>(this->word(i / 2), i % 2 * 4);
    const int at = 4 * BITS * i / 32, bit = 4 * BITS * i % 32;
    Words stream = this->word(at) >> bit;
    if (bit + 4 * BITS > 32) stream |= this->word(at + 1) << (32 - bit);
    const Words pairs = (stream & 0xffff) | (stream << (16 - 2 * BITS) & 0xffff0000);
    return field<BITS>((pairs & 0x00ff00ff) | (pairs << (8 - BITS) & 0xff00ff00), 0);
  }
  INLINE Floats minimum(int) const { return FORM.is_signed ? load(this->factors(1)) + 128 * this->factor() : load(this->factors(1)); }
};

struct FP4 : AffineBlock<4, 32, 1> {
  static constexpr Form FORM = even_odd(form(32, 32, FP4_ZERO, FP4_ZERO));
  INLINE Words four(int i) const { return fp4_values(field<4>(word(i / 2), i % 2 * 4)); }
};

// Rare widths get fewer kernels of their own, which saves compile time.
template <int BITS>
struct Rare : Affine<BITS, 32> {
  static constexpr int DIRECT_PLANES = 1;
};

template <class Type>
constexpr QuantisedType TYPE = kernels_for<Type>();

}  // namespace

const QuantisedType* affine_type(const Weights& w) {
  if (w.is_fp4()) return &TYPE<FP4>;
  const bool is_long = w.group >= 64;
  switch (w.bits) {
    case 1: return &TYPE<Rare<1>>;
    case 2: return &TYPE<Rare<2>>;
    case 3: return is_long ? &TYPE<Affine<3, 64>> : &TYPE<Rare<3>>;
    case 4: return is_long ? &TYPE<Affine<4, 64>> : &TYPE<Affine<4, 32>>;
    case 5: return &TYPE<Rare<5>>;
    case 6: return &TYPE<Rare<6>>;
    case 8: return is_long ? &TYPE<Affine<8, 64>> : &TYPE<Affine<8, 32>>;
    default: return nullptr;
  }
}

}  // namespace kernels

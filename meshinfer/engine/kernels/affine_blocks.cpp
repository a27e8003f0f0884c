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

  static void interleave_factors(const Weights& w, int from, int to, char* panel, int64_t step) {
    const auto numbers = w.format == Format::bf16  ? interleave_numbers<Format::bf16>
                         : w.format == Format::f16 ? interleave_numbers<Format::f16>
                         : w.is_fp4()              ? interleave_numbers<Format::fp4_scale>
                                                   : interleave_numbers<Format::f32>;
    for (int i = 0; i < FACTORS; ++i) numbers(w, i ? w.biases : w.scales, from, to, SECTION, panel + 4 * i * PANEL_ROWS, step);
  }

  // May read up to 15 bytes past the end of a row.
  static void interleave(const Weights& w, int from, int to, char* __restrict panel, Prefetch& cursor) {
    const int size = PANEL_ROWS * bytes(w.format), next = w.groups() * size;
    for (int at = from / w.group * size; at < to / w.group * size; at += 64)
      for (const char* numbers : {w.scales, w.biases}) __builtin_prefetch(numbers + next + at, 0, 2);
    interleave_factors(w, from, to, panel, STEP);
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

// Sums each run of COUNT adjacent lanes, of all registers in order.
template <int COUNT>
INLINE inline Ints sums_of_runs(const Ints* parts) {
  if constexpr (COUNT == 1) return parts[0];
  else {
    constexpr Words EVEN = by_lane([](int i) { return 2 * i; });
    const Ints a = sums_of_runs<COUNT / 2>(parts), b = sums_of_runs<COUNT / 2>(parts + COUNT / 2);
    return __builtin_shuffle(a, b, EVEN) + __builtin_shuffle(a, b, EVEN + 1);
  }
}

// `QuantisedType::multiply_rows`, with exactly the results of `multiply_sections`. For one plane, interleaving the weights
// would take longer than their product. So the rows are multiplied as they are, and only each section's sum is interleaved.
template <int BITS, int SECTION>
void multiply_rows(const Weights& w, const char* plane, char* scratch, Prefetch& cursor, float* out) {
  using Type = Affine<BITS, SECTION>;
  static constexpr Form F = Type::FORM;
  constexpr int FIELDS = 8 / BITS, STEP = 8 * PANEL_ROWS;
  constexpr Words EVEN = by_lane([](int i) { return 2 * i; });
  const auto* const x = (const PlaneOf<F>*)plane;
  const int sections = w.columns / SECTION;
  char *const sums = scratch + w.columns, *const factors = sums + 4 * PANEL_ROWS * sections;
  for (int s = 0; s < sections; ++s) std::memcpy(scratch + s * SECTION, x[s].words, SECTION);
  Ints *const inputs = (Ints*)scratch, *const inputs_end = (Ints*)sums;
  for (Ints* two = inputs; FIELDS == 2 && two < inputs_end; two += 2) {
    const Ints a = two[0], b = two[1];
    two[0] = __builtin_shuffle(a, b, EVEN), two[1] = __builtin_shuffle(a, b, EVEN + 1);
  }

  // The last loop takes a quarter of the time, so it makes up to that share of the prefetches. The memory would idle otherwise.
  const uint64_t size = PANEL_ROWS * w.pitch, last_bytes = std::min<uint64_t>(size / 4, 8192);
  Prefetch ahead{cursor.at + (last_bytes / 2 << Prefetch::FRACTION_BITS), cursor.step * (size - last_bytes) / size, cursor.has_one_stream};
  const char* at = w.values;
  const Ints* in = inputs;
  const int step = W * SECTION * bytes(w.format) / w.group;
  for (int done = 0, next = PANEL_ROWS * w.groups() * bytes(w.format); done < PANEL_ROWS * sections; done += W, next += step) {
    __builtin_prefetch(w.scales + next), __builtin_prefetch(w.biases + next);  // the next panel's
    Ints parts[Type::WORDS];
    unrolled<Type::WORDS>([&](int i) INLINE {
      const Words word = load<Words>(at);
      const Ints sum = BITS == 8 ? add_fours<F.is_signed>(Ints{}, word ^ EACH_BYTE * 128 * F.is_signed, in[0])
                                 : add_fours(add_fours(Ints{}, field<4>(word, 0), in[0]), field<4>(word, 4), in[1]);
      parts[i] = scaled_fours(sum, scale_for_fours(Ints{} + 1));
      if ((i + Type::WORDS * done / W) % (Prefetch::BYTES / sizeof word) == 0) ahead.fetch();
      at += sizeof word, in = in + FIELDS == inputs_end ? inputs : in + FIELDS;
    });
    store((float*)sums + done, (Floats)sums_of_runs<Type::WORDS>(parts));
  }

  Type::interleave_factors(w, 0, w.columns, factors, STEP);
  ahead.step = cursor.step * 4 * last_bytes / size;
  Floats totals[2] = {};
  for (int first = 0; first < sections; first += 4)
    unrolled<2>([&](int part) INLINE {
      Words four[4];
      read_four_words(sums + 4 * (part * W * sections + first), 4 * sections, four);
      unrolled<Type::WORDS / 4>([&](int) INLINE { ahead.fetch(); });
      for (int i = 0, s = first; i < 4 && s < sections; ++i, ++s) {
        const Packed<Type> numbers(factors + s * STEP, 0, part);
        totals[part] += floats((Ints)four[i]) * (numbers.factor() * x[s].scale);
        totals[part] += numbers.minimum(0) * load<float>(x[s].sums);
      }
    });
  store(out, totals[0]), store(out + W, totals[1]);
}

template <class Type>
constexpr QuantisedType TYPE = kernels_for<Type>();

template <int BITS, int SECTION>
constexpr QuantisedType WITH_ROWS = [] {
  QuantisedType type = kernels_for<Affine<BITS, SECTION>>();
  return type.multiply_rows = multiply_rows<BITS, SECTION>, type;
}();

}  // namespace

const QuantisedType* affine_type(const Weights& w) {
  if (w.is_fp4()) return &TYPE<FP4>;
  const bool is_long = w.group >= 64;
  switch (w.bits) {
    case 1: return &TYPE<Rare<1>>;
    case 2: return &TYPE<Rare<2>>;
    case 3: return is_long ? &TYPE<Affine<3, 64>> : &TYPE<Rare<3>>;
    case 4: return is_long ? &WITH_ROWS<4, 64> : &WITH_ROWS<4, 32>;
    case 5: return &TYPE<Rare<5>>;
    case 6: return &TYPE<Rare<6>>;
    case 8: return is_long ? &WITH_ROWS<8, 64> : &WITH_ROWS<8, 32>;
    default: return nullptr;
  }
}

}  // namespace kernels

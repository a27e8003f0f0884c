// Generates the kernels of `quantised.h` from a type's reader (`panels.h`).
#pragma once
#include <span>

#include "panels.h"

namespace kernels {

// One section of one input, rounded to bytes.
template <int SECTION, int SUMS>
struct Plane {
  int32_t words[SECTION / 4];
  float scale;  // NaN if any input is NaN
  // With minima, each group's sum of inputs, as a float. Otherwise each span's initial accumulator, which cancels the
  // weights' zero.
  int32_t sums[SUMS];
};
template <Form F>
using PlaneOf = Plane<F.section, F.section / (F.has_minima ? F.group : F.zero ? F.span : F.section)>;

// Returns the largest magnitude among `count` floats, or NaN if any is NaN.
INLINE inline float largest_size(const float* from, int count) {
  Ints largest{};  // positive floats are ordered like their bit patterns, with NaN highest
  for (int i = 0; i < count; i += W) {
    const Ints size = (Ints)load(from + i) & 0x7fffffff;
    largest = size > largest ? size : largest;
  }
  const int32_t bits = largest_lane<W>(largest);
  return load<float>(&bits);
}

// Sums the accumulators of each RUN adjacent words into all lanes of the register in which the run begins.
template <int RUN, int COUNT, class Add>
INLINE inline void sum_runs(Ints (&sums)[COUNT], const Add& add) {
  constexpr Words LANES = by_lane([](int i) { return i; });
  for (int i = 0; i < COUNT; i += std::max(1, RUN / W)) {
    for (int j = 1; j < RUN / W; ++j) sums[i] = add(sums[i], sums[i + j]);
    unrolled<__builtin_ctz(std::min(RUN, W))>([&](int bit) INLINE { sums[i] = add(sums[i], __builtin_shuffle(sums[i], LANES ^ (1u << bit))); });
  }
}

// A section's planes are adjacent, and those of the next section are `step` bytes later.
template <Form F>
void round_input(const float* x, int columns, int planes, char* to, int64_t step) {
  constexpr float MAGIC = 12582912.0f;  // adding 1.5 * 2^23 leaves the nearest integer in the low bits
  constexpr float LOW_STEPS = 254;      // quantisation steps of the second plane per step of the first
  constexpr int REGISTERS = (F.section / 4 + W - 1) / W;
  for (int s = 0; s < columns / F.section; ++s, x += F.section) {
    // If the largest magnitude is below 1e-30, all inputs are rounded to 0.
    const float most = largest_size(x, F.section), inverse = most > 1e-30f ? 127 / most : 0;
    float scale = most / 127 + most * 0;
    Floats levels[4 * REGISTERS] = {};
    for (int i = 0; i < F.section / W; ++i) levels[i] = load(x + i * W) * inverse;
    for (int p = 0; p < planes; ++p, scale /= LOW_STEPS) {
      auto& plane = ((PlaneOf<F>*)(to + s * step))[p];
      Ints bytes[REGISTERS], sums[REGISTERS];
      unrolled<REGISTERS>([&](int i) INLINE {
        Ints wide[4];
        for (int j = 0; j < 4; ++j) {
          Floats& own = levels[4 * i + j];
          KEEP_IN_REGISTER(own);
          const Floats rounded = own + MAGIC;
          wide[j] = (Ints)rounded - (Ints)all(MAGIC), own = (own - (rounded - MAGIC)) * LOW_STEPS;
        }
        bytes[i] = narrowed(wide);
        if constexpr (F.is_even_odd)
          bytes[i] = (Ints)looked_up((Words)bytes[i], by_lane([](int lane) { return 0x06040200 + EACH_BYTE * (lane % 2 + lane % 4 / 2 * 8); }));
        sums[i] = add_fours(Ints{}, Words{} + EACH_BYTE * (F.has_minima ? 1 : F.zero), bytes[i]);
      });
      std::memcpy(plane.words, bytes, sizeof plane.words), plane.scale = scale;
      constexpr int RUN = (F.has_minima ? F.group : F.span) / 4;
      if constexpr (F.has_minima || F.zero) {
        sum_runs<RUN>(sums, added);
        for (Ints& sum : sums) sum = F.has_minima ? (Ints)(floats(scaled_fours(sum, scale_for_fours(Ints{} + 1))) * scale) : negated(sum);
        for (int i = 0; i < F.section / 4; i += RUN) plane.sums[i / RUN] = sums[i / W][i % W];
      }
    }
  }
}

// On x86, signed weights need the inputs negated, and that instruction competes with the multiplications. So prefill only
// flips the inputs' bits, which gives -x - 1. Each sum then lacks the magnitudes of its negative weights, and starts with them.
constexpr bool flips_inputs([[maybe_unused]] Form f) {
#if defined(__x86_64__)
  return f.is_signed && f.group == f.section;
#else
  return false;
#endif
}

// One section of a panel, with a byte for each weight.
template <Form F>
struct UnpackedSection {
  static constexpr int GROUPS = F.section / F.group;
  Words fours[F.section / 4][2];
  Floats factors[2];
  Ints scales[GROUPS > 1 ? GROUPS : 0][2];
  Floats minima[F.has_minima ? GROUPS : 0][2];
  Ints magnitudes[flips_inputs(F) ? 2 : 0];  // of the negative weights
};

// `Packed` and `Unpacked` read a panel's sections. In both, `scale` has the form that `scaled_fours` takes.
template <class Type>
struct Packed : Type {
  static constexpr int PER_BLOCK = Type::WEIGHTS / Type::FORM.section;
  static constexpr int FETCHES = (Type::BYTES * PANEL_ROWS / PER_BLOCK + Prefetch::BYTES - 1) / Prefetch::BYTES;
  static constexpr bool IS_UNROLLED = true, FLIPS_INPUTS = false;
  INLINE Packed(const char* panel, uint64_t s, int half) {
    this->at = panel + s / PER_BLOCK * Type::BYTES * PANEL_ROWS, this->h = s % PER_BLOCK, this->part = half;
    if constexpr (requires { this->codes; }) this->look_up(*this);
  }
  INLINE Ints scale(int g) const { return scale_for_fours(Type::scale(g)); }
};

template <Form F>
struct Unpacked {
  static constexpr Form FORM = F;
  static constexpr int FETCHES = F.section / std::max(32, F.span);
  static constexpr bool IS_UNROLLED = false, FLIPS_INPUTS = flips_inputs(F);
  const UnpackedSection<F>& section;  // shifted, so that index 0 is this half of the panel
  INLINE Unpacked(const char* panel, uint64_t s, int half) : section(((const UnpackedSection<F>*)(panel + half * sizeof(Words)))[s]) {}
  INLINE Words four(int64_t i) const { return section.fours[i][0]; }
  INLINE Floats factor() const { return section.factors[0]; }
  INLINE Ints scale(int64_t g) const { return section.scales[g][0]; }
  INLINE Floats minimum(int64_t g) const { return section.minima[g][0]; }
};

// Makes FETCHES calls of `fetch`, spread evenly over STEPS steps.
template <int FETCHES, int STEPS>
INLINE inline void fetch_in_step(Prefetch& ahead, int step) {
  if constexpr (FETCHES == STEPS) return ahead.fetch();
  for (int i = step * FETCHES / STEPS; i < (step + 1) * FETCHES / STEPS; ++i) ahead.fetch();
}

template <class Type>
void unpack_sections(const char* __restrict panel, int sections, char* __restrict unpacked, Prefetch& cursor) {
  static constexpr Form F = Type::FORM;
  Prefetch ahead = cursor;
  for (int s = 0; s < sections; ++s)
#pragma GCC unroll 1
    for (int part = 0; part < 2; ++part) {
      const Packed<Type> from(panel, s, part);
      auto& to = ((UnpackedSection<F>*)unpacked)[s];
      to.factors[part] = from.factor();
      unrolled<F.section / F.group>([&](int g) INLINE {
        if constexpr (F.group < F.section) to.scales[g][part] = from.scale(g);
        if constexpr (F.has_minima) to.minima[g][part] = from.minimum(g);
      });
      Ints magnitudes{};
      unrolled<F.section / 4>([&](int i) INLINE {
        fetch_in_step<(Packed<Type>::FETCHES + 1) / 2, F.section / 4>(ahead, i);
        const Words four = to.fours[i][part] = from.four(i);
        if constexpr (flips_inputs(F))
          magnitudes -= scaled_fours(add_fours(Ints{}, negative_bytes(four) & EACH_BYTE, (Ints)four), scale_for_fours(Ints{} + 1));
      });
      if constexpr (flips_inputs(F)) to.magnitudes[part] = magnitudes;
    }
  cursor = ahead;
}

// Multiplies a tile of P planes by some sections of a panel.
template <class Reader, int P>
void multiply_sections(const char* panel, const char* tile, int sections, Prefetch& cursor, Totals from, Totals to) {
  static constexpr Form F = Reader::FORM;
  static constexpr int RUN = std::max(32, F.span), RUNS = F.section / RUN;
  Prefetch ahead = cursor;
  Floats totals[P][2];
  unrolled<P>([&](int p) INLINE { totals[p][0] = load(from.of(p)), totals[p][1] = load(from.of(p) + W); });
  const auto* x = (const PlaneOf<F>*)tile;
  for (int s = 0; s < sections; ++s, x += P) {
    const Reader weights[2] = {{panel, (uint64_t)s, 0}, {panel, (uint64_t)s, 1}};
    Ints scaled[P][2] = {};
    if constexpr (Reader::FLIPS_INPUTS)
      unrolled<2 * P>([&](int i) INLINE { scaled[i / 2][i % 2] = weights[i % 2].section.magnitudes[0]; });
    const auto add_span = [&](auto run, int within) INLINE {
      const auto span = run * (RUN / F.span) + within;
      Ints sums[P][2] = {};
      if constexpr (F.zero) unrolled<P>([&](int p) INLINE { sums[p][0] = sums[p][1] = in_all_lanes(x[p].sums + span); });
      unrolled<F.span / 4>([&](int j) INLINE {
        const auto i = span * (F.span / 4) + j;
        Words fours[2] = {weights[0].four(i), weights[1].four(i)};
        Words flips[2] = {};
        if constexpr (Reader::FLIPS_INPUTS)
          unrolled<2>([&](int part) INLINE {
            flips[part] = negative_bytes(fours[part]);
            fours[part] = (Words)((Bytes)(fours[part] ^ flips[part]) - (Bytes)flips[part]);
          });
        KEEP_IN_REGISTER(fours[0]);
        KEEP_IN_REGISTER(fours[1]);
        unrolled<P>([&](int p) INLINE {
          const Ints inputs = in_all_lanes(x[p].words + i);
          unrolled<2>([&](int part) INLINE {
            sums[p][part] = add_fours<(F.is_signed && !Reader::FLIPS_INPUTS)>(sums[p][part], fours[part], inputs ^ (Ints)flips[part]);
            KEEP_IN_ORDER(sums[p][part]);  // stops GCC from deferring the additions via the stack
          });
        });
      });
      unrolled<2>([&](int part) INLINE {
        Ints scale = scale_for_fours(Ints{} + 1);
        if constexpr (F.group < F.section) scale = weights[part].scale(run * (RUN / F.group) + within * F.span / F.group);
        unrolled<P>([&](int p) INLINE {
          scaled[p][part] += scaled_fours(sums[p][part], scale);
          if constexpr (F.span < 16) KEEP_IN_ORDER(scaled[p][part]);
        });
      });
    };
    const auto add_run = [&](auto run) INLINE {
      fetch_in_step<Reader::FETCHES, RUNS>(ahead, run);
      unrolled<RUN / F.span>([&](int span) INLINE { add_span(run, span); });
    };
    if constexpr (Reader::IS_UNROLLED || RUNS == 1) unrolled<RUNS>(add_run);
    else
#pragma GCC unroll 1
      for (int64_t run = 0; run < RUNS; ++run) add_run(run);
    unrolled<2>([&](int part) INLINE {
      const Floats factor = weights[part].factor();
      unrolled<P>([&](int p) INLINE { totals[p][part] += floats(scaled[p][part]) * (factor * x[p].scale); });
    });
    if constexpr (F.has_minima)
      unrolled<F.section / F.group>([&](int g) INLINE {
        const Floats minima[2] = {weights[0].minimum(g), weights[1].minimum(g)};
        unrolled<P>([&](int p) INLINE {
          unrolled<2>([&](int part) INLINE { totals[p][part] += minima[part] * load<float>(x[p].sums + g); });
        });
      });
  }
  unrolled<P>([&](int p) INLINE { store(to.of(p), totals[p][0]), store(to.of(p) + W, totals[p][1]); });
  cursor = ahead;
}

template <Form F>
void dequantise_sections(const char* unpacked, int sections, int rows, float* to, int64_t stride) {
  for (int part = 0; part * W < rows; ++part)
    for (int k = 0; k < sections * F.section; ++k) {
      const Unpacked<F> from(unpacked, k / F.section, part);
      const int column = k % F.section, g = column / F.group;
      const Ints integers = byte_of(from.four(column / 4), column % 4);
      Floats scale = from.factor();
      if constexpr (F.group < F.section) scale *= floats(from.scale(g) << 16 >> 16);
      Floats weights = floats((F.is_signed ? integers : integers & 255) - F.zero) * scale;
      if constexpr (F.has_minima) weights += from.minimum(g);
      for (int r = part * W; r < std::min(rows, (part + 1) * W); ++r) to[r * stride + k] = weights[r % W];
    }
}

// The form without what concerns only the rounding, so that more types share their compiled kernels.
constexpr Form for_kernels(Form f) { return f.zero = f.zero > 0, f.is_even_odd = false, f; }

// Short spans touch the scaled sums so often that those must stay in registers too.
constexpr int most_planes(Form f) { return f.span < 16 && VECTOR_REGISTERS == 16 ? MOST_DIRECT_PLANES : MOST_PLANES; }

template <class Reader, int... I>
constexpr std::array<QuantisedType::Kernel, sizeof...(I)> kernels_of(std::integer_sequence<int, I...>) {
  return {multiply_sections<Reader, I + 1>...};
}

template <class Type>
constexpr QuantisedType kernels_for(std::string_view name = "", Blocks blocks = Blocks::none) {
  constexpr Form F = Type::FORM;
  using Bytewise = Unpacked<for_kernels(F)>;
  QuantisedType type{name, blocks, Type::WEIGHTS, Type::BYTES, F.section, sizeof(PlaneOf<F>), sizeof(UnpackedSection<F>),
                     most_planes(F), Packed<Type>::FETCHES, Bytewise::FETCHES, round_input<F>, Type::interleave, Type::restore, unpack_sections<Type>,
                     dequantise_sections<F>, {}, {}};
  std::ranges::copy(kernels_of<Bytewise>(std::make_integer_sequence<int, most_planes(F)>()), type.unpacked.begin());
  std::ranges::copy(kernels_of<Packed<Type>>(std::make_integer_sequence<int, Type::DIRECT_PLANES>()), type.direct.begin());
  return type;
}

// The types of each file of readers. The files compile in parallel.
std::span<const QuantisedType> k_types(), small_types(), grid_types();
const QuantisedType* affine_type(const Weights&);

}  // namespace kernels

// Products of any number of input rows with quantised weights. All types and both engines share this arithmetic.
//
// Inputs are rounded to arrays of bytes, called *planes*. 8-bit precision uses one plane. 16-bit precision adds a
// second, which holds the rounding error of the first. A *section* of 32, 64 or 128 columns shares an input's scale.
// Within it, products are summed exactly, as integers.
//
// Weights are multiplied a *panel* at a time (`panels.h`), in up to three stages:
//
//   interleave   only if the rows were not interleaved at load time
//   unpack       to bytes, if there are many inputs, or if the type is costly to read
//   multiply     by one *tile* of planes after the other
//
// A decode step multiplies MLX's 4-bit and 8-bit rows without interleaving them (`multiply_rows`).
//
// Every path does the same arithmetic, so a row's result does not depend on the other rows.
#pragma once
#include <array>
#include <string_view>
#include <vector>

#include "weights.h"

namespace kernels {

constexpr int PANEL_ROWS = 2 * W;
// The most planes in a tile. Each needs two accumulator registers, and packed weights need registers for unpacking.
constexpr int MOST_PLANES = VECTOR_REGISTERS == 32 ? 8 : 6, MOST_DIRECT_PLANES = 4;

// A cursor that prefetches weights from four pages at once. With one stream, a decode product is 7 to 25 % slower on
// most processors. On Zen 5, one stream is faster if the weights are multiplied as they are stored. That processor
// appears to drop prefetches: asking for each line three times raises one core's rate for Q6_K from 27 to 36 GB/s.
struct Prefetch {
  static constexpr int BYTES = 4 * 64, FRACTION_BITS = 6;
#if defined(__AVX512VNNI__)
  static inline const bool PREFERS_ONE_STREAM = (__builtin_cpu_init(), __builtin_cpu_is("amd"));
#else
  static constexpr bool PREFERS_ONE_STREAM = false;
#endif
  uint64_t at, step;  // addresses, in fixed point
  bool has_one_stream = false;

  __attribute__((always_inline)) void fetch() {
    if (has_one_stream) {
      for (int behind : {0, 3500, 7000})
        for (int line = 0; line < BYTES; line += 64) __builtin_prefetch((const char*)(at >> FRACTION_BITS) - behind + line, 0, 3);
    } else {
      const uint64_t quarter = at >> (FRACTION_BITS + 2);
      const char* const line = (const char*)((quarter & ~4095ull) * 3 + quarter);
      for (int page = 0; page < 4; ++page) __builtin_prefetch(line + page * 4096, 0, 2);
    }
    at += step;
  }
};

// The sums of some planes with a panel's rows. Those of one plane are `stride` floats after the previous one's.
struct Totals {
  float* at;
  int64_t stride;
  float* of(int plane) const { return at + plane * stride; }
};

// The kernels for one type of weights, which `panel_kernels.h` generates from the type's reader.
struct QuantisedType {
  // Adds the products of a tile with some sections of a panel to `from`, and writes them to `to`.
  using Kernel = void (*)(const char* panel, const char* tile, int sections, Prefetch&, Totals from, Totals to);

  std::string_view name;
  Blocks blocks;
  int weights, bytes;  // of one row's block in a panel
  int section, plane_bytes, unpacked_bytes, most_planes;
  // How often a stage calls `Prefetch::fetch` for a section.
  int packed_fetches, unpacked_fetches;
  // Rounds one input. Types with the same function can share their inputs.
  void (*round)(const float* x, int columns, int planes, char* to, int64_t step);
  void (*interleave)(const Weights&, int from, int to, char* panel, Prefetch&);
  void (*restore)(const char* panel, char* rows, int64_t pitch);
  void (*unpack)(const char* panel, int sections, char* to, Prefetch&);
  void (*dequantise)(const char* unpacked, int sections, int rows, float* to, int64_t stride);
  std::array<Kernel, MOST_DIRECT_PLANES> direct;  // by number of planes; null if the type is unpacked for those
  std::array<Kernel, MOST_PLANES> unpacked;
  // Multiplies one plane by a panel's rows as they are stored, which must fill whole registers. Null for most types.
  void (*multiply_rows)(const Weights&, const char* plane, char* scratch, Prefetch&, float* out) = nullptr;
};

// Each returns null for weights that are not quantised, or whose type has no reader.
const QuantisedType* quantised_type(Blocks);
const QuantisedType* quantised_type(std::string_view name);
const QuantisedType* quantised_type(const Weights&);

// Gives one of the IQ1, IQ2 and IQ3 types its grid: the values for each index, one after the other.
void set_grid(Blocks, const int8_t* values);

class QuantisedInputs {
 public:
  void prepare(const QuantisedType&, const float* const* x, int count, int columns, bool is_narrow);
  // Computes out[m * stride + r] for up to PANEL_ROWS weight rows from `row` on.
  void multiply(const Weights&, int row, float* out, int64_t stride) const;

 private:
  int count_ = 0, planes_ = 0, sections_ = 0;  // `planes_` counts those of all inputs
  std::vector<int> firsts_;                    // each tile's first plane, and then the number of planes
  std::vector<char> rounded_;                  // by tile, section and plane
};

// Interleaves each run of PANEL_ROWS rows of GGUF blocks into a panel. Leftover rows keep the file's layout.
void interleave_in_place(Blocks, char* values, int64_t pitch, int rows);
void restore_in_place(Blocks, char* values, int64_t pitch, int rows);
// Dequantises GGUF blocks in the file's layout to float32.
void read_rows(const Weights&, float* to);

}  // namespace kernels

// Encodes and reads KV cache rows. A row is the key or value of one token and head (`engine/mlx/caches/kv_format.py`).
//
//   float16   `width` numbers, which saturate instead of becoming infinite
//   8 bits    `width` signed bytes, then a bfloat16 scale for each group of 32; the last group includes any remainder
//   Q8_0      llama.cpp's 8 bits: each group of 32 signed bytes follows its float16 scale
#pragma once
#include <vector>

#include "vectors.h"

namespace kernels {

constexpr int KV_GROUP = 32;

inline int kv_groups(int width) { return std::max(1, width / KV_GROUP); }
inline int q8_row_bytes(int width) { return width + 2 * kv_groups(width); }
inline int q8_row_width(int row_bytes) { return row_bytes - 2 * std::max(1, row_bytes / (KV_GROUP + 2)); }

// Readers for a KV cache row. `lanes` returns W elements from index d, which must be a multiple of W. `one` returns
// element d.
template <Format F>
struct FloatRow {
  static constexpr int SIZE = F == Format::f32 ? 4 : 2;
  int width;
  int size() const { return width * SIZE; }
  Floats lanes(const char* row, int d) const { return widen<F>(row + d * SIZE); }
  float one(const char* row, int d) const { return number(F, row + d * SIZE); }
};

struct Q8Row {
  static constexpr int SIZE = 1;
  int width, last_group = kv_groups(width) - 1;
  int size() const { return q8_row_bytes(width); }
  const char* scale(const char* row, unsigned d) const { return row + width + 2 * std::min<int>(d / KV_GROUP, last_group); }
  float one(const char* row, int d) const { return (int8_t)row[d] * number(Format::bf16, scale(row, d)); }
  Floats lanes(const char* row, int d) const {
    // Convert the bfloat16 scale to float32: broadcast the 32-bit word whose upper half is the scale, and clear the
    // lower half.
    const Floats factor = (Floats)((Words{} + load<uint32_t>(scale(row, d) - 2)) & 0xffff0000u);
    return __builtin_convertvector(widen_bytes(row + d), Floats) * factor;
  }
};

struct Q8BlockRow {
  static constexpr int SIZE = 1;
  int width;
  int size() const { return q8_row_bytes(width); }
  static const char* block(const char* row, unsigned d) { return row + d / KV_GROUP * (KV_GROUP + 2); }
  float one(const char* row, int d) const { return (int8_t)block(row, d)[2 + d % KV_GROUP] * half(block(row, d)); }
  Floats lanes(const char* row, unsigned d) const {
    return __builtin_convertvector(widen_bytes(block(row, d) + 2 + d % KV_GROUP), Floats) * half(block(row, d));
  }
};

// Keys or values of one head: rows of `width` numbers, `pitch` bytes apart.
struct Context {
  const char* data;
  int64_t pitch;
  int width;
  Format format;
  int64_t apart;       // bytes from one number of a row to the next
  bool is_q8 = false;  // 8-bit rows, for which `format` and `apart` are ignored
  bool has_blocks = false;  // whether 8-bit rows are in Q8_0
  // If set, token t is in row cells[t], or is padding if that is negative. The numbers of a row must then be contiguous.
  const int32_t* cells = nullptr;

  // Calls use(reader, first row, pitch) for rows [from, from + count). The rows are read in place if their elements are
  // contiguous, and are otherwise first copied into `space`.
  template <class Use>
  void with_rows(int from, int count, std::vector<float>& space, const Use& use) const {
    const char* at = data + from * pitch;
    int64_t step = pitch;
    if (cells) at = gathered(cells + from, count, space, step);
    if (is_q8) return has_blocks ? use(Q8BlockRow{width}, at, step) : use(Q8Row{width}, at, step);
    if (apart != bytes(format)) {
      space.resize((size_t)count * width);
      for (int t = 0; t < count; ++t)
        for (int d = 0; d < width; ++d) space[(size_t)t * width + d] = number(format, at + t * pitch + d * apart);
      at = (const char*)space.data(), step = 4 * width;
    } else if (format == Format::f16) {
      return use(FloatRow<Format::f16>{width}, at, step);
    } else if (format == Format::bf16) {
      return use(FloatRow<Format::bf16>{width}, at, step);
    }
    use(FloatRow<Format::f32>{width}, at, step);
  }

  // Returns the rows `wanted`: in place if they are consecutive, and otherwise copied into `space` with a new `step`.
  const char* gathered(const int32_t* wanted, int count, std::vector<float>& space, int64_t& step) const {
    int differences = wanted[0] < 0;
    for (int t = 0; t < count; ++t) differences |= wanted[t] - wanted[0] - t;
    if (!differences) return data + wanted[0] * pitch;
    step = is_q8 ? q8_row_bytes(width) : width * bytes(format);
    space.resize(count * step / 4 + 1);
    char* const copy = (char*)space.data();
    for (int t = 0; t < count; ++t)
      wanted[t] < 0 ? std::memset(copy + t * step, 0, step) : std::memcpy(copy + t * step, data + wanted[t] * pitch, step);
    return copy;
  }

  // Decodes the rows [from, from + count) to contiguous float32.
  void decode(int from, int count, float* to) const {
    std::vector<float> space;
    with_rows(from, count, space, [&](const auto reader, const char* row, int64_t step) {
      for (int t = 0; t < count; ++t, row += step, to += reader.width) {
        int d = 0;
        for (; d + W <= reader.width; d += W) store(to + d, reader.lanes(row, d));
        for (; d < reader.width; ++d) to[d] = reader.one(row, d);
      }
    });
  }

  // Decodes up to MOST rows to float32, laid out in strips of SIDE columns: strip[t * SIDE + d]. The last strip is
  // padded with zeros. Without strips, rows would be a power of two apart and would evict each other from the L1 cache.
  template <int SIDE, int MOST>
  const float* in_strips(int from, int count, std::vector<float>& strips) const {
    const int padded = (width + SIDE - 1) / SIDE * SIDE;
    strips.resize((size_t)padded * MOST + 16);
    float* const first = (float*)(((uintptr_t)strips.data() + 63) & ~(uintptr_t)63);
    std::vector<float> space;
    with_rows(from, count, space, [&](const auto reader, const char* row, int64_t step) {
      for (int t = 0; t < count; ++t, row += step) {
        const auto at = [&](int d) { return first + (d / SIDE * MOST + t) * SIDE + d % SIDE; };
        int d = 0;
        for (; d + W <= width; d += W) store(at(d), reader.lanes(row, d));
        for (; d < padded; ++d) *at(d) = d < width ? reader.one(row, d) : 0;
      }
    });
    return first;
  }

  // Returns the rows [from, from + count) as float32, in place or decoded into `space`. Sets `step` to their stride in
  // floats.
  const float* read(int from, int count, std::vector<float>& space, int64_t& step) const {
    if (!is_q8 && !cells && format == Format::f32 && apart == 4) return step = pitch / 4, (const float*)(data + from * pitch);
    space.resize((size_t)count * width), step = width;
    decode(from, count, space.data());
    return space.data();
  }
};

// Rounds to the nearest float16, ties to even.
inline void encode_f16(const float* from, char* to, int width) {
  for (int d = 0; d < width; d += W) {
    const int count = std::min(W, width - d);
    Words word{};
    if (count == W) word = load<Words>(from + d);
    else std::memcpy(&word, from + d, 4 * count);
    const Words absolute = word & 0x7fffffffu;
    const Words limited = (Floats)absolute > 65504.0f ? (Words)all(65504.0f) : absolute;
    const Words normal = (limited - (112u << 23) + 0xfff + (limited >> 13 & 1)) >> 13;
    // Adding 0.5 rounds to steps of 2^-24, the spacing of float16 subnormals.
    const Words subnormal = (Words)((Floats)limited + 0.5f) - (126u << 23);
    const Words magnitude = absolute > 0x7f800000u ? Words{} + 0x7e00 : limited < (113u << 23) ? subnormal : normal;
    const Halves halves = __builtin_convertvector(magnitude | (word >> 16 & 0x8000), Halves);
    if (count == W) std::memcpy(to + 2 * d, &halves, sizeof halves);
    else std::memcpy(to + 2 * d, &halves, 2 * count);
  }
}

inline void encode_q8(const float* from, char* __restrict to, int width) {
  const int groups = kv_groups(width);
  for (int group = 0; group < groups; ++group) {
    const int first = group * KV_GROUP, end = group + 1 == groups ? width : first + KV_GROUP;
    int32_t largest = 0;  // Compare the bit patterns, which are ordered like the magnitudes, with NaN highest.
    for (int d = first; d < end; ++d) largest = std::max(largest, load<int32_t>(from + d) & 0x7fffffff);
    const float exact = load<float>(&largest) / 127;
    const uint32_t bits = load<uint32_t>(&exact);
    // Round the scale to bfloat16. That lowers it by at most 1/256, so the largest quotient stays below 127.5 and needs
    // no clipping.
    const uint16_t rounded = exact == exact ? (bits + 0x7fff + (bits >> 16 & 1)) >> 16 : 0x7fc0;
    std::memcpy(to + width + 2 * group, &rounded, 2);
    const float divisor = rounded ? number(Format::bf16, (const char*)&rounded) : 1.0f;
    for (int d = first; d < end; ++d) {
      const float sum = from[d] / divisor + 12582912.0f;  // 1.5 * 2^23: the sum's low bits are the nearest integer
      to[d] = (char)load<int32_t>(&sum);
    }
  }
}

}  // namespace kernels

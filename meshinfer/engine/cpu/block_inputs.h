// Products of few inputs with blocks of GGUF files, for decode steps.
#pragma once
#include <vector>

#include "blocks.h"
#include "rounded.h"

namespace kernels {

// Inputs that any matrix of blocks can be multiplied with, whatever its type. As integers, they take half of the time of
// float32.
class InputsOfBlocks {
 public:
  void prepare(const float* const* x, int count, int columns) {
    const int groups = columns / 32;
    count_ = count, groups_ = groups;
    levels_.resize((size_t)count * groups);
    for (auto* values : {&scales_, &sums_}) values->resize((size_t)count * groups);
    for (auto* values : {&half_scales_, &half_sums_}) values->resize((size_t)count * groups * 2);
    for (int m = 0; m < count; ++m)
      for (int g = 0; g < groups; ++g) {
        const int64_t index = (int64_t)m * groups + g;
        const RoundedInputs<4, 32> rounded(x[m] + 32 * g);
        scales_[index] = half_scales_[2 * index] = half_scales_[2 * index + 1] = rounded.scale;
        sums_[index] = rounded.sums[0] + rounded.sums[1];
        half_sums_[2 * index] = rounded.sums[0], half_sums_[2 * index + 1] = rounded.sums[1];
        const int32_t* word = rounded.words;
        for (auto& [first, second] : levels_[index].parts)
          for (int i = 0; i < L; ++i) first[i] = *word++, second[i] = *word++;
      }
  }

  // out[m * stride + r] for rows [from, to), which lie `pitch` bytes apart.
  void multiply(Blocks blocks, const char* values, int64_t pitch, int from, int to, float* out, int64_t stride) const {
    with_type(blocks, [&]<class Type>(Type*) {
      for (int row = from; row < to; row += 16) {  // as many as stay in the cache while all inputs are multiplied
        const int rows = std::min(16, to - row), whole = rows / 2 * 2;
        const char* const at = values + row * pitch;
        float* const first = out + row;
        int m = 0;
        for (; m + 4 <= count_; m += 4) products<Type, 4, 1>(at, pitch, rows, m, first + m * stride, stride);
        for (; m < count_; ++m) {
          products<Type, 1, 2>(at, pitch, whole, m, first + m * stride, stride);
          products<Type, 1, 1>(at + whole * pitch, pitch, rows - whole, m, first + m * stride + whole, stride);
        }
      }
    });
  }

 private:
  // 32 inputs, as `Unpacked` takes them.
  struct alignas(64) Levels {
    LaneInts parts[PARTS][2];
  };

  // M inputs, from the m0-th on, times some rows, R at once.
  template <class Type, int M, int R>
  __attribute__((noinline)) void products(const char* at, int64_t pitch, int rows, int m0, float* out, int64_t stride) const {
    for (int row = 0; row < rows; row += R, at += R * pitch) {
      Lanes total[M][R] = {};
      const char* ahead = at + std::max<int64_t>(4096, R * pitch);  // fetched in their order in memory
      if constexpr (Type::WEIGHTS == 32) {
        const int large = groups_ / 8 * 8;
        add_up<Eight<Type>, M, R>(at, pitch, m0, 0, large, total, ahead);
        add_up<Type, M, R>(at + large * Type::BYTES, pitch, m0, large, groups_, total, ahead);
      } else {
        add_up<Type, M, R>(at, pitch, m0, 0, groups_, total, ahead);
      }
      for (int m = 0; m < M; ++m)
        for (int r = 0; r < R; ++r) {
          const auto four = four_lanes<L>(total[m][r]);
          out[m * stride + row + r] = (four[0] + four[2]) + (four[1] + four[3]);
        }
    }
  }

  template <class Type, int M, int R>
  void add_up(const char* at, int64_t pitch, int m0, int from, int to, Lanes (&total)[M][R],
              const char*& ahead) const {
    constexpr int SCALES = Type::SCALES, GROUPS = Type::WEIGHTS / 32, OF_GROUP = SCALES / GROUPS;
    constexpr int OFFSET = Type::ZERO == 128 ? BYTE_OFFSET : 0;
    const float* const all_scales = (OF_GROUP == 2 ? half_scales_ : scales_).data() + (size_t)m0 * groups_ * OF_GROUP;
    const float* const all_sums = (OF_GROUP == 2 ? half_sums_ : sums_).data() + (size_t)m0 * groups_ * OF_GROUP;
    const Levels* const all_levels = &levels_[(size_t)m0 * groups_];
    Lanes rest[M][R] = {};  // what the smallest values of all scales add; the lanes are added up in the end
    for (int first = from; first < to; first += GROUPS, at += Type::BYTES) {
      const auto blocks = blocks_at<Type, R>([&](int r) { return at + r * pitch; });
      alignas(32) float scales[M][R][SCALES];
      for (int r = 0; r < R; ++r) {
        const Type& block = blocks[r];
        for (int i = 0; i < Type::BYTES; i += 64) __builtin_prefetch(ahead + i);
        ahead += Type::BYTES;
        for (int m = 0; m < M; ++m) {
          const float* const x_scales = all_scales + (m * groups_ + first) * OF_GROUP;
          const float* const x_sums = all_sums + (m * groups_ + first) * OF_GROUP;
          if constexpr (SCALES < L) {
            scales[m][r][0] = block.scales[0] * x_scales[0];
            if constexpr (Type::ZERO) rest[m][r][0] += block.scales[0] * x_sums[0];
            else rest[m][r][0] += block.least[0] * x_sums[0];
          } else {
            for (int i = 0; i < SCALES; i += L) {
              const Lanes own = load<Lanes>(block.scales + i), product = own * load<Lanes>(x_scales + i);
              std::memcpy(scales[m][r] + i, &product, sizeof product);
              if constexpr (Type::ZERO) rest[m][r] += own * load<Lanes>(x_sums + i);
              else rest[m][r] += load<Lanes>(block.least + i) * load<Lanes>(x_sums + i);
            }
          }
        }
      }
      asm("" : "+m"(scales));  // else GCC shuffles them in registers, which takes longer than loading each
#pragma GCC unroll 8
      for (int g = 0; g < GROUPS; ++g)
#pragma GCC unroll 2
        for (int part = 0; part < PARTS; ++part)
#pragma GCC unroll 4
          for (int r = 0; r < R; ++r) {
            const Unpacked<8, OFFSET, L> weights(blocks[r].integers(g, part));
#pragma GCC unroll 4
            for (int m = 0; m < M; ++m) {
              const LaneInts sum = weights.times(all_levels[m * groups_ + first + g].parts[part]);
              total[m][r] += __builtin_convertvector(sum, Lanes) * of_lanes<Type>(scales[m][r], g, part);
            }
          }
    }
    if constexpr (!OFFSET)
      for (int m = 0; m < M; ++m)
        for (int r = 0; r < R; ++r) total[m][r] += rest[m][r] * (Type::ZERO ? -(float)Type::ZERO : 1.0f);
  }

  int count_ = 0, groups_ = 0;
  std::vector<Levels> levels_;
  std::vector<float> scales_, sums_, half_scales_, half_sums_;  // of 32 inputs, and of 16
};

}  // namespace kernels

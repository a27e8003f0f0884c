// Vector types and number formats for one CPU. GCC's portable vectors become SSE, AVX2, AVX-512 or NEON, whichever the
// compiler's -march allows. All arithmetic is float32.
#pragma once
#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <utility>
#include <vector>
#if defined(__aarch64__)
#include <arm_neon.h>
#endif

namespace kernels {

#if defined(__AVX512F__)
constexpr int W = 16;  // float32 lanes in one register
#elif defined(__AVX2__)
constexpr int W = 8;
#else
constexpr int W = 4;
#endif

#if defined(__AVX512F__) || defined(__aarch64__)
constexpr int VECTOR_REGISTERS = 32;
#else
constexpr int VECTOR_REGISTERS = 16;
#endif

template <class T, int N>
struct VectorOf {
  typedef T type __attribute__((vector_size(N * sizeof(T))));
};
using Floats = VectorOf<float, W>::type;
using Ints = VectorOf<int32_t, W>::type;
using Words = VectorOf<uint32_t, W>::type;
using Halves = VectorOf<uint16_t, W>::type;

template <class V = Floats>
inline V load(const void* from) {
  V v;
  std::memcpy(&v, from, sizeof v);
  return v;
}
inline void store(float* to, Floats v) { std::memcpy(to, &v, sizeof v); }
inline Floats all(float x) { return x - Floats{}; }
inline Floats larger(Floats a, Floats b) { return a > b ? a : b; }

// An array of floats aligned to the register size. A load across two cache lines takes twice as long.
class AlignedFloats {
 public:
  explicit AlignedFloats(size_t count = 0) { assign_zeros(count); }
  void assign_zeros(size_t count) { registers_.assign((count + W - 1) / W, Floats{}); }
  float* data() const { return (float*)registers_.data(); }
  float& operator[](size_t i) const { return data()[i]; }

 private:
  std::vector<Floats> registers_;
};

// Keeps a value in its register; the compiler would otherwise load it again for every use.
#if defined(__AVX512F__)
#define KEEP_IN_REGISTER(v) asm("" : "+v"(v))
#elif defined(__x86_64__)
#define KEEP_IN_REGISTER(v) asm("" : "+x"(v))
#else
#define KEEP_IN_REGISTER(v) asm("" : "+w"(v))
#endif
// Keeps a value in its register, and stops the compiler from reordering these statements, so that few values are live
// at once.
#if defined(__AVX512F__)
#define KEEP_IN_ORDER(v) asm volatile("" : "+v"(v))
#elif defined(__x86_64__)
#define KEEP_IN_ORDER(v) asm volatile("" : "+x"(v))
#else
#define KEEP_IN_ORDER(v) asm volatile("" : "+w"(v))
#endif

// Reduces a vector to four lanes, by repeatedly adding its upper half to its lower half.
template <int N>
inline auto four_lanes(typename VectorOf<float, N>::type v) {
  if constexpr (N == 4) {
    return v;
  } else {
    typename VectorOf<float, N / 2>::type low, high;
    std::memcpy(&low, &v, sizeof low);
    std::memcpy(&high, (const char*)&v + sizeof low, sizeof high);
    return four_lanes<N / 2>(low + high);
  }
}
template <int N>
inline int32_t largest_lane(typename VectorOf<int32_t, N>::type v) {
  if constexpr (N == 4) {
    return std::max(std::max(v[0], v[1]), std::max(v[2], v[3]));
  } else {
    typename VectorOf<int32_t, N / 2>::type low, high;
    std::memcpy(&low, &v, sizeof low);
    std::memcpy(&high, (const char*)&v + sizeof low, sizeof high);
    return largest_lane<N / 2>(low > high ? low : high);
  }
}
inline float sum(Floats v) {
  const auto f = four_lanes<W>(v);
  return (f[0] + f[2]) + (f[1] + f[3]);
}
// The horizontal sums of four vectors, as one vector. Uses __builtin_shuffle, because __builtin_shufflevector needs GCC
// 12.
using Four = VectorOf<float, 4>::type;
inline Four sums_of_lanes(Four a, Four b, Four c, Four d) {
  using Order = VectorOf<int32_t, 4>::type;
  const Order even{0, 4, 1, 5}, odd{2, 6, 3, 7}, low{0, 1, 4, 5}, high{2, 3, 6, 7};
  const Four ab = __builtin_shuffle(a, b, even) + __builtin_shuffle(a, b, odd);
  const Four cd = __builtin_shuffle(c, d, even) + __builtin_shuffle(c, d, odd);
  return __builtin_shuffle(ab, cd, low) + __builtin_shuffle(ab, cd, high);
}
inline Four sums(Floats a, Floats b, Floats c, Floats d) {
#if defined(__AVX512F__)
  const Ints halves{0, 1, 2, 3, 4, 5, 6, 7, 16, 17, 18, 19, 20, 21, 22, 23};
  const Ints quarters{0, 1, 2, 3, 8, 9, 10, 11, 16, 17, 18, 19, 24, 25, 26, 27};
  const Floats ab = __builtin_shuffle(a, b, halves) + __builtin_shuffle(a, b, halves + 8);
  const Floats cd = __builtin_shuffle(c, d, halves) + __builtin_shuffle(c, d, halves + 8);
  Floats all = __builtin_shuffle(ab, cd, quarters) + __builtin_shuffle(ab, cd, quarters + 4);  // four lanes per input
  all += __builtin_shuffle(all, Ints{2, 3, 0, 1, 6, 7, 4, 5, 10, 11, 8, 9, 14, 15, 12, 13});
  all += __builtin_shuffle(all, Ints{1, 0, 3, 2, 5, 4, 7, 6, 9, 8, 11, 10, 13, 12, 15, 14});
  all = __builtin_shuffle(all, Ints{0, 4, 8, 12, 0, 4, 8, 12, 0, 4, 8, 12, 0, 4, 8, 12});
  Four first;
  std::memcpy(&first, &all, sizeof first);
  return first;
#else
  return sums_of_lanes(four_lanes<W>(a), four_lanes<W>(b), four_lanes<W>(c), four_lanes<W>(d));
#endif
}

// Transposes an N x N matrix that is held in N vector registers.
template <int DISTANCE = 1, class V, int N>
__attribute__((always_inline)) inline void transpose(V (&words)[N]) {
  [&]<uint32_t... I>(std::integer_sequence<uint32_t, I...>) __attribute__((always_inline)) {
    const V low{(I & DISTANCE ? N + I - DISTANCE : I)...}, high{(I & DISTANCE ? N + I : I + DISTANCE)...};
#pragma GCC unroll 16
    for (int i = 0; i < N; ++i)
      if (!(i & DISTANCE)) {
        const V a = words[i], b = words[i + DISTANCE];
        words[i] = __builtin_shuffle(a, b, low), words[i + DISTANCE] = __builtin_shuffle(a, b, high);
      }
  }(std::make_integer_sequence<uint32_t, N>());
  if constexpr (2 * DISTANCE < N) transpose<2 * DISTANCE>(words);
}

// exp(x) for x in [-87, 88], with a relative error below 2e-7.
inline Floats unclamped_exp(Floats x) {
  const Floats magic = all(12582912.0f);  // 1.5 * 2^23: adding it rounds to an integer
  const Floats rounded = x * 1.44269504f + magic;
  const Floats n = rounded - magic;
  const Floats r = (x - n * 0.693359375f) + n * 2.12194440e-4f;
  Floats p = all(1.0f / 720);
  for (float c : {1.0f / 120, 1.0f / 24, 1.0f / 6, 0.5f, 1.0f, 1.0f}) p = p * r + c;
  return p * (Floats)(((Ints)rounded << 23) + (127 << 23));
}
// exp(x) with x clamped to [-87, 88], so that the result is never subnormal or infinite.
inline Floats exp(Floats x) {
  x = x < -87.0f ? all(-87.0f) : x;
  return unclamped_exp(x > 88.0f ? all(88.0f) : x);
}

// ---- number formats ----------------------------------------------------------------------------------------------
// `fp4_scale`: a scale of MXFP4, 2^(byte - 127). It is read as half of that, because MXFP4_VALUES are doubled.
// `small_float_scale`: a scale of MXFP8 or NVFP4. Only `small_floats.h` reads it.
enum class Format : uint8_t { f32, bf16, f16, fp4_scale, small_float_scale };
constexpr int bytes(Format f) { return f == Format::f32 ? 4 : f == Format::bf16 || f == Format::f16 ? 2 : 1; }

template <Format F>
inline Floats widen(const char* from) {
  if constexpr (F == Format::f32) return load(from);
#if defined(__aarch64__)  // use intrinsics: GCC 12 would convert lane by lane
  const uint16x4_t halves = vreinterpret_u16_u8(vld1_u8((const uint8_t*)from));
  if constexpr (F == Format::bf16) return (Floats)vshll_n_u16(halves, 16);
  return (Floats)vcvt_f32_f16(vreinterpret_f16_u16(halves));
#else
  const Halves halves = load<Halves>(from);
#if defined(__AVX512F__)  // without the intrinsic, GCC 12 emits five instructions
  const Words u = (Words)__builtin_ia32_pmovzxwd512_mask((VectorOf<short, W>::type)halves, Ints{}, -1);
#elif defined(__AVX2__)
  const Words u = (Words)__builtin_ia32_pmovzxwd256((VectorOf<short, W>::type)halves);
#else
  const Words u = __builtin_convertvector(halves, Words);
#endif
  if constexpr (F == Format::bf16) return (Floats)(u << 16);
#if defined(__AVX512F__)
  return (Floats)__builtin_ia32_vcvtph2ps512_mask((VectorOf<short, W>::type)halves, Floats{}, -1, 4);
#elif defined(__F16C__)
  return (Floats)__builtin_ia32_vcvtph2ps256((VectorOf<short, W>::type)halves);
#endif
  // Shifting a float16's exponent and mantissa into float32 position gives the value times 2^-112, also for subnormals.
  // Exponent 31 means infinity or NaN, and must be preserved.
  const Words magnitude = (u & 0x7fff) << 13;
  const Words scaled = (Words)((Floats)magnitude * 0x1p112f);
  return (Floats)((magnitude >= (31u << 23) ? magnitude | 0x7f800000u : scaled) | (u & 0x8000) << 16);
#endif
}

// Sign-extends W bytes. Uses intrinsics, because GCC 12 would convert lane by lane.
inline Ints widen_bytes(const char* at) {
#if defined(__AVX512F__)
  return (Ints)__builtin_ia32_pmovsxbd512_mask(load<VectorOf<char, 16>::type>(at), Ints{}, -1);
#elif defined(__AVX2__)
  return (Ints)__builtin_ia32_pmovsxbd256((VectorOf<char, 16>::type)VectorOf<int64_t, 2>::type{load<int64_t>(at), 0});
#elif defined(__SSE4_1__)
  return (Ints)__builtin_ia32_pmovsxbd128((VectorOf<char, 16>::type)Ints{load<int32_t>(at), 0, 0, 0});
#elif defined(__aarch64__)
  return (Ints)vmovl_s16(vget_low_s16(vmovl_s8(vreinterpret_s8_u32(vdup_n_u32(load<uint32_t>(at))))));
#else
  return __builtin_convertvector(load<VectorOf<int8_t, W>::type>(at), Ints);
#endif
}

template <Format F>
inline void widen_all(const char* from, float* to, int64_t n) {
  int64_t i = 0;
  for (; i + W <= n; i += W) store(to + i, widen<F>(from + i * (F == Format::f32 ? 4 : 2)));
  if (i == n) return;
  char last[4 * W] = {};
  std::memcpy(last, from + i * (F == Format::f32 ? 4 : 2), (n - i) * (F == Format::f32 ? 4 : 2));
  const Floats v = widen<F>(last);
  std::memcpy(to + i, &v, (n - i) * 4);
}
// Converts `n` consecutive float32, bfloat16 or float16 numbers to float32.
inline void widen(Format f, const void* from, float* to, int64_t n) {
  if (f == Format::f32) std::memcpy(to, from, 4 * n);
  if (f == Format::bf16) widen_all<Format::bf16>((const char*)from, to, n);
  if (f == Format::f16) widen_all<Format::f16>((const char*)from, to, n);
}

// Reads one number in the format `f` as float32.
inline float number(Format f, const char* at) {
  if (f == Format::fp4_scale) return std::ldexp(1.0f, (uint8_t)*at - 128);
  float wide;
  if (f == Format::f16) return widen(f, at, &wide, 1), wide;
  uint32_t bits = 0;
  std::memcpy((char*)&bits + (f == Format::bf16 ? 2 : 0), at, f == Format::bf16 ? 2 : 4);  // little-endian
  std::memcpy(&wide, &bits, 4);
  return wide;
}

inline float half(const char* at) {
#if defined(__F16C__)
  return __builtin_ia32_vcvtph2ps(VectorOf<short, 8>::type{load<short>(at)})[0];
#elif defined(__aarch64__)
  return load<__fp16>(at);
#else
  return number(Format::f16, at);
#endif
}

}  // namespace kernels

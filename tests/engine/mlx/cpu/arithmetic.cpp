// Compares the CPU kernels' arithmetic with plain loops in double precision: a program without MLX, so that it can be
// compiled for another processor and run in an emulator. It prints what is wrong; exit code 0 if nothing is.
// Arguments: a file of blocks; for a slow emulator a number n, to multiply matrices of every n-th kind and shape only.
#include <cstdio>
#include <random>
#include <span>
#include <string>

#include "activations.h"
#include "attention.h"
#include "experts.h"
#include "recurrent.h"

using namespace kernels;

static std::mt19937 random_bits(0);
static int wrong = 0;

static std::vector<float> normal(size_t n) {
  std::normal_distribution<float> distribution;
  std::vector<float> v(n);
  for (float& x : v) x = distribution(random_bits);
  return v;
}

// The larger error. NaN counts as infinite.
static double worse(double error, double other) { return std::isnan(other) ? INFINITY : std::max(error, other); }

static void compare(const std::string& name, const std::vector<float>& found, const std::vector<double>& expected,
                    double tolerance = 1e-5) {
  double largest = 1, error = 0;
  for (double x : expected) largest = std::max(largest, std::abs(x));
  for (size_t i = 0; i < found.size(); ++i) error = worse(error, std::abs(found[i] - expected[i]));
  if (!(error < tolerance * largest)) std::printf("%s: off by %g of %g\n", name.c_str(), error, largest), ++wrong;
}

// Inputs times weights, and how large their products are: the square root of the sum of their squares.
struct Products {
  std::vector<double> sums, sizes;

  template <class Weight>
  Products(const std::vector<const float*>& inputs, const std::vector<Weight>& weights, int rows)
      : sums(inputs.size() * rows), sizes(sums.size()) {
    const size_t columns = weights.size() / rows;
    for (size_t i = 0; i < sums.size(); ++i) {
      const float* const x = inputs[i / rows];
      const Weight* const w = &weights[i % rows * columns];
      for (size_t k = 0; k < columns; ++k) sums[i] += x[k] * (double)w[k], sizes[i] += std::pow(x[k] * (double)w[k], 2);
      sizes[i] = std::sqrt(sizes[i]);
    }
  }

  void compare(const std::string& name, const std::vector<float>& found, bool are_rounded) const {
    const double tolerance = are_rounded ? 2e-4 : 1e-5;  // rounded to 16 bits, with up to 128 inputs for one scale
    double error = 0;
    for (size_t i = 0; i < found.size(); ++i) error = worse(error, std::abs(found[i] - sums[i]) / sizes[i]);
    if (!(error < tolerance)) std::printf("%s: off by %g\n", name.c_str(), error), ++wrong;
  }
};

// A float16's or bfloat16's bits, and the number that they stand for, by the definition of the format.
static double meaning(Format format, uint16_t bits) {
  const int mantissa_bits = format == Format::f16 ? 10 : 7, bias = format == Format::f16 ? 15 : 127;
  const int exponent = bits >> mantissa_bits & (2 * bias + 1), mantissa = bits & ((1 << mantissa_bits) - 1);
  const double size = exponent ? std::ldexp(mantissa + (1 << mantissa_bits), exponent - bias - mantissa_bits)
                               : std::ldexp(mantissa, 1 - bias - mantissa_bits);
  return bits >> 15 ? -size : size;
}

static void test_every_half_precision_number() {
  for (Format format : {Format::f16, Format::bf16}) {
    const int infinity = format == Format::f16 ? 0x7c00 : 0x7f80;
    std::vector<uint16_t> bits(65536);
    std::vector<float> wide(65536);
    for (int i = 0; i < 65536; ++i) bits[i] = (uint16_t)i;
    widen(format, bits.data(), wide.data(), 65536);
    for (int i = 0; i < 65536; ++i) {
      const int size = i & 0x7fff;
      const bool good = size > infinity    ? std::isnan(wide[i])
                        : size == infinity ? std::isinf(wide[i]) && (wide[i] < 0) == (i >> 15)
                                           : wide[i] == meaning(format, (uint16_t)i);
      if (!good) {
        std::printf("format %d: %04x became %g\n", (int)format, i, wide[i]), ++wrong;
        break;
      }
    }
  }
}

static double e4m3(uint8_t bits) {
  const int exponent = bits >> 3 & 15, mantissa = bits & 7;
  return (bits >> 7 ? -1 : 1) * (exponent ? std::ldexp(8 + mantissa, exponent - 10) : std::ldexp(mantissa, -9));
}

// Weights as MLX stores them, and the values that they stand for.
struct Stored {
  std::vector<char> values, scales, biases;
  std::vector<double> meant;
  Weights weights;

  Stored(int rows, int columns, int bits, int group, Format format)
      : meant((size_t)rows * columns), weights{rows, columns, bits, group, format, nullptr} {
    if (!bits) {
      values = numbers((size_t)rows * columns, meant);
    } else {
      const size_t groups = (size_t)rows * columns / group;
      std::vector<double> scale(groups), bias(groups);
      scales = numbers(groups, scale), biases = numbers(groups, bias);
      values.assign(rows * weights.pitch, 0);
      for (size_t i = 0; i < meant.size(); ++i) {
        const uint32_t q = (i < 2 * group ? 0u - (i < group) : random_bits()) & ((1u << bits) - 1);  // the extremes first
        for (int b = 0; b < bits; ++b) values[(i * bits + b) / 8] |= (char)((q >> b & 1) << (i * bits + b) % 8);
        const double fp4[] = {0, 0.5, 1, 1.5, 2, 3, 4, 6};
        if (!weights.is_fp4() && !weights.has_small_floats()) meant[i] = q * scale[i / group] + bias[i / group];
        else meant[i] = (bits == 8 ? e4m3(q) : (q & 8 ? -1 : 1) * fp4[q & 7]) * scale[i / group];
      }
    }
    weights.values = values.data(), weights.scales = scales.data(), weights.biases = (weights.is_fp4() ? scales : biases).data();
  }

  // Random numbers of about 1.
  std::vector<char> numbers(size_t count, std::vector<double>& meant) const {
    const int size = bytes(weights.format);
    std::vector<char> stored(count * size);
    const std::vector<float> random = normal(count);
    for (size_t i = 0; i < count; ++i) {
      if (weights.format == Format::f32) {
        std::memcpy(&stored[4 * i], &random[i], 4), meant[i] = random[i];
        continue;
      }
      if (weights.has_small_floats() && weights.bits == 4) {
        stored[i] = (char)(random_bits() % 80), meant[i] = e4m3(stored[i]);
        continue;
      }
      if (weights.is_fp4() || weights.has_small_floats()) {
        stored[i] = (char)(126 + random_bits() % 3), meant[i] = std::ldexp(1, (uint8_t)stored[i] - 127);
        continue;
      }
      const uint16_t one = weights.format == Format::f16 ? 0x3c00 : 0x3f80;
      const uint16_t bits = one ^ (random_bits() & 0x807f);
      std::memcpy(&stored[2 * i], &bits, 2), meant[i] = meaning(weights.format, bits);
    }
    return stored;
  }
};

// With 8 bits, the inputs are integers that rounding leaves as they are. `is_extreme` gives all of them the largest
// size, at which a sum could overflow.
static std::vector<float> narrow_inputs(size_t count, bool is_extreme) {
  std::vector<float> x(count);
  for (size_t i = 0; i < count; ++i) x[i] = is_extreme || i % 32 == 7 ? -127 : (int)(random_bits() % 255) - 127;
  return x;
}

template <class Weight>
static void test_product(const std::string& name, const Weights& w, const std::vector<Weight>& meant, int count) {
  const auto product = [&](const std::vector<float>& x, int first, int inputs) {
    std::vector<const float*> rows;
    for (int m = first; m < first + inputs; ++m) rows.push_back(&x[(size_t)m * w.columns]);
    std::vector<float> out((size_t)inputs * w.rows);
    multiply({{w, out.data()}}, rows);
    return std::pair(rows, out);
  };
  const bool is_quantised = quantised_type(w);
  for (int pass = 0; pass < (is_quantised ? 4 : 1); ++pass) {
    narrow_prompts = narrow_decode = pass;
    const size_t size = (size_t)count * w.columns;
    const std::vector<float> x = pass % 3 ? narrow_inputs(size, pass == 2) : normal(size);
    const auto [inputs, out] = product(x, 0, count);
    if (pass < 3) Products(inputs, meant, w.rows).compare((pass ? "8 bits: " : "") + name, out, is_quantised);
    if (is_quantised && !std::ranges::equal(product(x, count - 1, 1).second, std::span(out).last(w.rows)))
      std::printf("%s: an input's result depends on the others\n", name.c_str()), ++wrong;
  }
  narrow_prompts = narrow_decode = false;
}

static void test_untransposed(const std::string& name, const Stored& w, int count) {
  const int rows = w.weights.rows, columns = w.weights.columns;
  const std::vector<float> x = normal((size_t)count * rows);
  std::vector<const float*> inputs;
  std::vector<double> expected((size_t)count * columns);
  for (int m = 0; m < count; ++m) {
    inputs.push_back(&x[(size_t)m * rows]);
    for (size_t i = 0; i < w.meant.size(); ++i) expected[m * columns + i % columns] += inputs[m][i / columns] * w.meant[i];
  }
  std::vector<float> out(expected.size());
  multiply_untransposed(w.weights, inputs.data(), count, 0, columns, out.data());
  compare("untransposed: " + name, out, expected);
}

static void test_products(int every) {
  int tried = 0;
  for (int bits : {0, 1, 2, 3, 4, 5, 6, 8})
    for (Format format : {Format::f32, Format::bf16, Format::f16, Format::fp4_scale, Format::small_float_scale})
      for (int group : {16, 32, 64, 128})
        for (int rows : {1, 7, 75})
          for (int count : {1, 2, 3, 7, 17, 40}) {
            const bool exists = format == Format::small_float_scale ? (bits == 4 || bits == 8) && group == 4 * bits
                                : format == Format::fp4_scale       ? bits == 4 && group == 32
                                                                    : group >= 32;
            if (!exists || tried++ % every) continue;
            const int columns = (rows > N ? 9 : rows > 1 ? 4 : 5) * group;  // an odd count can end in the middle of a register
            const Stored w(rows, columns, bits, group, format);
            const std::string name = std::to_string(count) + " inputs, " + std::to_string(rows) + " rows, " +
                                     std::to_string(bits) + " bits, groups of " + std::to_string(group) + ", format " +
                                     std::to_string((int)format);
            test_product(name, w.weights, w.meant, count);
            if (count % 16 == 1) test_untransposed(name, w, count);
          }
}

// Blocks of GGUF files, and the weights that they stand for. A record has the type, the rows, the columns, the bytes of a
// row and those of the type's grid, and then the grid, the blocks and the weights.
static void test_blocks(const char* path) {
  FILE* const file = std::fopen(path, "rb");
  int32_t head[5];
  while (file && std::fread(head, sizeof head, 1, file) == 1) {
    const auto [type, rows, columns, pitch, grid_bytes] = head;
    std::vector<int8_t> grid(grid_bytes);
    std::vector<char> values((size_t)rows * pitch);
    std::vector<float> meant((size_t)rows * columns), found(meant.size());
    std::fread(grid.data(), 1, grid.size(), file), std::fread(values.data(), 1, values.size(), file);
    if (!std::fread(meant.data(), 4 * meant.size(), 1, file)) break;
    const std::string name = "blocks of type " + std::to_string(type);
    const Weights w{rows, columns, 0, 0, Format::f32, values.data(), nullptr, nullptr, pitch, (Blocks)type};
    set_grid(w.blocks, grid.data());
    read_rows(w, found.data());
    compare(name, found, {meant.begin(), meant.end()});
    std::vector<char> panels = values;
    Weights interleaved = w;
    interleaved.values = panels.data(), interleaved.is_interleaved = true;
    interleave_in_place(w.blocks, panels.data(), pitch, rows);
    for (int count : {1, 2, 3, 4, 7, 9, 17}) test_product(name, w, meant, count), test_product("interleaved " + name, interleaved, meant, count);
    restore_in_place(w.blocks, panels.data(), pitch, rows);
    if (panels != values) std::printf("%s are not restored\n", name.c_str()), ++wrong;
  }
  if (!file || !std::feof(file)) std::printf("%s cannot be read\n", path), ++wrong;
}

// Stores rows of `numbers` with this many bits in `stored`. They become the numbers that the stored rows stand for.
static Context stored_rows(int bits, int width, std::vector<float>& numbers, std::vector<char>& stored) {
  if (bits == 32) return {(const char*)numbers.data(), 4 * width, width, Format::f32, 4};
  const int pitch = bits == 16 ? 2 * width : q8_row_bytes(width);
  const std::vector<double> before(numbers.begin(), numbers.end());
  stored.resize(numbers.size() / width * pitch);
  for (size_t t = 0; t < numbers.size() / width; ++t) {
    char* const row = &stored[t * pitch];
    (bits == 16 ? encode_f16 : encode_q8)(&numbers[t * width], row, width);
    for (int d = 0; d < width; ++d) {
      const char* const scale = row + width + 2 * std::min(d / KV_GROUP, kv_groups(width) - 1);
      numbers[t * width + d] = bits == 16 ? meaning(Format::f16, load<uint16_t>(row + 2 * d))
                                          : (int8_t)row[d] * meaning(Format::bf16, load<uint16_t>(scale));
    }
  }
  compare("KV rows of " + std::to_string(bits) + " bits", numbers, before, bits == 16 ? 5e-4 : 4e-3);
  return {stored.data(), pitch, width, Format::f16, 2, bits == 8};
}

static void test_attention(int bits) {
  for (int width : {10, 64, 80})
    for (int length : {1, 5, 256, 700})
      for (int count : {1, 3, 10, N + 1}) {
        std::vector<float> q = normal((size_t)count * width), k = normal((size_t)length * width), v = normal(k.size());
        std::vector<char> stored_keys, stored_values;
        const Context keys = stored_rows(bits, width, k, stored_keys), values = stored_rows(bits, width, v, stored_values);
        std::vector<float> out(q.size()), mixed(q.size());
        std::vector<double> expected(q.size());
        std::vector<Query> queries(count);
        std::vector<Partial> partial(count);
        for (int n = 0; n < count; ++n) {
          const int seen = std::max(1, length - n);
          queries[n].q = &q[(size_t)n * width], queries[n].seen = seen, queries[n].out = &out[(size_t)n * width];
          partial[n].mixed = &mixed[(size_t)n * width];
          double total = 0;
          for (int t = 0; t < seen; ++t) {
            double score = 0;
            for (int d = 0; d < width; ++d) score += (double)q[(size_t)n * width + d] * k[(size_t)t * width + d];
            total += std::exp(score);
            for (int d = 0; d < width; ++d) expected[(size_t)n * width + d] += std::exp(score) * v[(size_t)t * width + d];
          }
          for (int d = 0; d < width; ++d) expected[(size_t)n * width + d] /= total;
        }
        const std::string name = std::to_string(count) + " queries of " + std::to_string(width) + ", " + std::to_string(length) + " keys of " +
                                 std::to_string(bits) + " bits";
        for (int n = 0; n < count; n += MOST_FEW) attend_few(&queries[n], std::min(MOST_FEW, count - n), keys, values, 0, length, &partial[n]);
        Merged merged;
        for (int n = 0; n < count; ++n) merged.start(queries[n], width), merged.add(partial[n]), merged.finish();
        compare("attention, few: " + name, out, expected);
        const std::vector<float> of_few = out;
        narrow_decode = true;
        attend_many(queries.data(), count, keys, values);
        narrow_decode = false;
        compare("attention, many as few: " + name, out, expected);
        if (width % W == 0 && out != of_few) std::printf("attention differs between prefill and decode: %s\n", name.c_str()), ++wrong;
        attend_many(queries.data(), count, keys, values);
        compare("attention, many: " + name, out, expected);
      }
}

static void test_what_lies_between() {
  for (int n : {1, 15, 64, 100}) {
    const std::vector<float> x = normal(n), y = normal(n);
    std::vector<float> out(n);
    std::vector<double> expected(n);
    double squares = 0;
    for (float a : x) squares += (double)a * a;
    for (int i = 0; i < n; ++i) expected[i] = x[i] / std::sqrt(squares / n + 1e-5) * y[i];
    rms_norm(x.data(), y.data(), 1e-5f, out.data(), n);
    compare("rms_norm", out, expected);
    double mean = 0;
    for (float a : x) mean += (double)a / n;
    for (int i = 0; i < n; ++i) expected[i] = (x[i] - mean) / std::sqrt(squares / n - mean * mean + 1e-5) * y[i] + x[i];
    layer_norm(x.data(), y.data(), x.data(), 1e-5f, out.data(), n);
    compare("layer_norm", out, expected);
    for (int i = 0; i < n; ++i) expected[i] = x[i] / 2 * (1 + std::erf(x[i] / std::sqrt(2.0)));
    map(exact_gelu, x.data(), out.data(), n);
    compare("exact_gelu", out, expected);
    for (int i = 0; i < n; ++i) expected[i] = x[i] / (1 + std::exp(-(double)x[i])) * y[i];
    activated_times<silu>(x.data(), y.data(), out.data(), n);
    compare("silu", out, expected);
    for (int i = 0; i < n; ++i) expected[i] = x[i] / 2 * (1 + std::tanh(std::sqrt(2 / M_PI) * (x[i] + 0.044715 * std::pow(x[i], 3)))) * y[i];
    activated_times<gelu>(x.data(), y.data(), out.data(), n);
    compare("gelu", out, expected);
  }
}

static void test_activations() {
  std::vector<float> x = normal(101), out(x.size());
  for (float& a : x) a *= 3;
  const auto check = [&](const char* name, auto ours, auto exact) {
    std::vector<double> expected;
    for (double a : x) expected.push_back(exact(a));
    map(ours, x.data(), out.data(), x.size());
    compare(name, out, expected, 1e-6);
  };
  check("sigmoid", sigmoid, [](double a) { return 1 / (1 + std::exp(-a)); });
  check("tanh", kernels::tanh, [](double a) { return std::tanh(a); });
  check("erf", kernels::erf, [](double a) { return std::erf(a); });
  check("exp", unbounded_exp, [](double a) { return std::exp(a); });
  check("softplus", [](Floats a) { return log_add_exp(a, Floats{}); }, [](double a) { return std::log1p(std::exp(a)); });
}

static void test_recurrence(bool has_beta) {
  for (int depth : {3, 37, 64}) {
    constexpr int ROWS = 7;
    std::vector<float> state = normal(ROWS * depth), y(ROWS);
    std::vector<double> expected(state.begin(), state.end());
    StateRows rows(state.data(), state.data(), ROWS, depth);
    for (int t = 0; t < 3; ++t) {
      const std::vector<float> q = normal(depth), k = normal(depth), v = normal(ROWS);
      std::vector<float> decay = normal(depth);
      for (float& a : decay) a = std::exp(-a * a);
      const float beta = 0.25f;
      rows.advance(q.data(), k.data(), v.data(), decay.data(), true, has_beta ? &beta : nullptr, y.data());
      std::vector<double> results(ROWS);
      for (int r = 0; r < ROWS; ++r) {
        double* const s = &expected[r * depth];
        double recalled = 0;
        for (int i = 0; i < depth; ++i) s[i] *= decay[i], recalled += s[i] * k[i];
        for (int i = 0; i < depth; ++i) s[i] += k[i] * (has_beta ? beta * (v[r] - recalled) : v[r]), results[r] += s[i] * q[i];
      }
      compare("recurrence", y, results), compare("its state", state, expected);
    }
  }
}

static void test_convolution() {
  constexpr int CHANNELS = 37, TAPS = 4, TOKENS = 2;
  const std::vector<float> x = normal((TOKENS + TAPS - 1) * CHANNELS), weights = normal(CHANNELS * TAPS);
  std::vector<const float*> rows;
  for (size_t i = 0; i < x.size(); i += CHANNELS) rows.push_back(&x[i]);
  std::vector<float> out(TOKENS * CHANNELS);
  std::vector<double> expected(out.size());
  for (size_t i = 0; i < out.size(); ++i)
    for (int j = 0; j < TAPS; ++j) expected[i] += x[i + j * CHANNELS] * weights[i % CHANNELS * TAPS + j];
  convolve(rows.data(), 1, TOKENS, 0, CHANNELS, weights.data(), TAPS, 1, out.data(), CHANNELS);
  compare("convolution", out, expected);
}

int main(int count, char** arguments) {
  test_every_half_precision_number();
  test_products(count > 2 ? std::atoi(arguments[2]) : 1);
  if (count > 1) test_blocks(arguments[1]);
  for (int bits : {32, 16, 8}) test_attention(bits);
  test_what_lies_between();
  test_activations();
  for (bool has_beta : {true, false}) test_recurrence(has_beta);
  test_convolution();
  return wrong > 0;
}

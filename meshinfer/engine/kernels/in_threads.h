// Chooses a product's kernels, and divides it among the threads. When called from within a parallel task, it runs on
// the calling thread only.
#pragma once
#include "elementwise.h"
#include "linear.h"
#include "quantised.h"
#include "threads.h"

namespace kernels {

static_assert(PANEL_ROWS == N);

// A weight matrix and its output buffer. Several such products can share the same inputs.
struct Product {
  Weights weights;
  float* out;
};

// Whether quantised products round their inputs to 8 bits in prefill, instead of 16.
inline std::atomic<bool> narrow_prompts{false};
// Minimum number of rows for a step to count as prefill. Smaller steps are batched decode steps or speculative steps.
constexpr int PROMPT_ROWS = 32;
// With `narrow_decode`, float matrices of up to this many rows, such as routers, always use the decode kernel. Their
// results then do not depend on the step's length. `precision.py` has the same constant.
constexpr int MOST_INVARIANT_ROWS = 512;

// Whether two matrices can be multiplied by the same prepared inputs.
inline bool share_inputs(const Weights& a, const Weights& b) {
  const QuantisedType *const one = quantised_type(a), *const other = quantised_type(b);
  return one && other ? one->round == other->round : !one && !other && !a.bits == !b.bits;
}

// Returns this thread's buffer for prepared inputs, which is reused between products. Callers keep the reference,
// because a parallel task would otherwise find its own thread's instance.
template <class Inputs>
Inputs& kept_inputs() {
  static thread_local Inputs kept;
  return kept;
}

// Splits the input rows `x` into bands and calls work(first, inputs) for each. Returns false, without calling `work`,
// if no split is needed.
//
// Quantised products are 7 % faster if the band stays in the L2 cache. With `narrow_decode`, the inputs of small float
// matrices are split into bands small enough for the decode kernel.
template <class Work>
bool in_bands(const Weights& w, const std::vector<const float*>& x, const Work& work) {
  const bool is_small_float = !w.bits && w.rows <= MOST_INVARIANT_ROWS && narrow_decode;
  const size_t most = quantised_type(w) ? std::clamp((1 << 19) / w.columns, 128, 256) : is_small_float ? FewInputs::MOST_PLAIN : x.size();
  if (x.size() <= most) return false;
  for (size_t band = 0, bands = (x.size() + most - 1) / most; band < bands; ++band) {
    const size_t first = x.size() * band / bands, end = x.size() * (band + 1) / bands;
    work((int64_t)first, std::vector<const float*>(x.begin() + first, x.begin() + end));
  }
  return true;
}

// Calls work(from, to) for runs of `panels` panels of weights, which have `bytes` in all.
//
// Each run starts without prefetched weights, so the first ones are long. They shrink towards the end, so that the
// threads finish together.
template <class Work>
void in_runs(int panels, int64_t bytes, int inputs, const Work& work) {
  const int threads = InsideJob::is_active ? 1 : Threads::shared().count();
  if (threads == 1 || bytes * inputs < 100'000) return work(0, panels);  // a second thread would cost more than it saves
  const int least = std::max<int64_t>(1, 60'000 * panels / (bytes * inputs));
  std::vector<int> firsts{0};
  for (int done = 0; done < panels;) firsts.push_back(done = std::min(panels, done + std::max(least, (panels - done) / (2 * threads))));
  Threads::shared().run((int)firsts.size() - 1, [&](int run) { work(firsts[run], firsts[run + 1]); });
}

// Calls work(product, from, to) for ranges of the products' rows. Each range starts a panel.
template <class Work>
void in_shares(const std::vector<Product>& products, int inputs, const Work& work) {
  int64_t bytes = 0;
  int panels = 0;
  for (const Product& each : products) bytes += each.weights.rows * each.weights.pitch, panels += (each.weights.rows + N - 1) / N;
  in_runs(panels, bytes, inputs, [&](int from, int to) {
    for (const Product& each : products) {
      const int own = (each.weights.rows + N - 1) / N;
      if (from < own && to > 0) work(each, std::max(0, from) * N, std::min(each.weights.rows, to * N));
      from -= own, to -= own;
    }
  });
}

inline QuantisedInputs& rounded_inputs(const Weights& w, const std::vector<const float*>& x, bool is_of_prompt) {
  const bool is_narrow = narrow_prompts && (narrow_decode || is_of_prompt || x.size() >= PROMPT_ROWS);
  auto& in = kept_inputs<QuantisedInputs>();
  return in.prepare(*quantised_type(w), x.data(), (int)x.size(), w.columns, is_narrow), in;
}

// Multiplies `x` by several matrices with the same number of columns.
//
// `is_of_prompt` selects prefill precision even for few rows, because an expert gets only some of a prompt's rows.
inline void multiply(const std::vector<Product>& products, const std::vector<const float*>& x, bool is_of_prompt = false) {
  const Weights& w = products[0].weights;
  const auto is_like_first = [&](const Product& each) { return share_inputs(w, each.weights); };
  if (!std::all_of(products.begin(), products.end(), is_like_first)) {
    std::vector<Product> groups[2];
    for (const Product& each : products) groups[!is_like_first(each)].push_back(each);
    return multiply(groups[0], x, is_of_prompt), multiply(groups[1], x, is_of_prompt);
  }
  const auto multiply_band = [&](int64_t first, const std::vector<const float*>& band) {
    std::vector<Product> own = products;
    for (Product& product : own) product.out += first * product.weights.rows;
    multiply(own, band);
  };
  if (in_bands(w, x, multiply_band)) return;
  const int count = (int)x.size();
  const auto in_panels = [&](const auto& in) {
    in_shares(products, count, [&](const Product& each, int from, int to) {
      for (int row = from; row < to; row += N) in.multiply(each.weights, row, each.out + row, each.weights.rows);
    });
  };
  if (quantised_type(w)) return in_panels(rounded_inputs(w, x, is_of_prompt));
  if (FewInputs::suits(w, count)) {
    auto& in = kept_inputs<FewInputs>();
    in.prepare(w, x.data(), count);
    return in_shares(products, count, [&](const Product& each, int from, int to) { in.multiply(each.weights, from, to, each.out, each.weights.rows); });
  }
  auto& in = kept_inputs<ManyInputs>();
  for (int from = 0; from < w.columns; from += in.AT_ONCE) in.prepare(x.data(), count, from, std::min(w.columns, from + in.AT_ONCE)), in_panels(in);
}

// Computes activation(x gate^T) * (x up^T), for weight matrices `gate` and `up` of the same shape.
inline void multiply_gated(Gate times, const Weights& gate, const Weights& up, const std::vector<const float*>& x, float* out,
                           bool is_of_prompt = false) {
  const auto multiply_band = [&](int64_t first, const std::vector<const float*>& band) {
    multiply_gated(times, gate, up, band, out + first * gate.rows);
  };
  if (in_bands(gate, x, multiply_band)) return;
  const int count = (int)x.size();
  if (!share_inputs(gate, up) || (!quantised_type(gate) && FewInputs::suits(gate, count))) {
    std::vector<float> right((size_t)count * up.rows);
    multiply({{gate, out}, {up, right.data()}}, x, is_of_prompt);
    return times(out, right.data(), out, (int64_t)right.size());
  }
  // A thread computes matching rows of `gate` and `up`, so that the large `up` product is never stored whole. With few
  // inputs it takes many rows of each in turn, because each switch interrupts the prefetching.
  const auto in_panels = [&](const auto& in) {
    const int at_once = N * std::max(1, 256 / count);
    in_runs((gate.rows + N - 1) / N, 2 * gate.rows * gate.pitch, count, [&](int from, int to) {
      static thread_local std::vector<float> kept;
      if (kept.size() < (size_t)count * at_once) kept.resize((size_t)count * at_once);
      float* const right = kept.data();
      for (int first = from * N, end = std::min(gate.rows, to * N); first < end; first += at_once) {
        const int rows = std::min(at_once, end - first);
        for (int row = first; row < first + rows; row += N) in.multiply(gate, row, out + row, gate.rows);
        for (int row = first; row < first + rows; row += N) in.multiply(up, row, right + row - first, at_once);
        for (int64_t m = 0; m < count; ++m) times(out + m * gate.rows + first, right + m * at_once, out + m * gate.rows + first, rows);
      }
    });
  };
  if (quantised_type(gate)) return in_panels(rounded_inputs(gate, x, is_of_prompt));
  auto& in = kept_inputs<ManyInputs>();
  in.prepare(x.data(), count, 0, gate.columns), in_panels(in);
}

}  // namespace kernels

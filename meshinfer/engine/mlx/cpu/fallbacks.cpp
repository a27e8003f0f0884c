// Finds the large operations of a step that MLX computes itself, with scalar code in one thread. `fallbacks.py` is the caller.
//
// It looks at the graph that is evaluated, so it also finds what no function of ours was asked for, such as a cast of weights.
#include <map>
#include <set>
#include <sstream>
#include <string_view>
#include <utility>

#include "capture.h"
#include "mlx/utils.h"

namespace {

using namespace kernels;
using mx::array;
using Names = std::set<std::string_view>;

// MLX takes 30 to 100 times as long for an element as the kernels for a multiplication. So an operation with this share of
// their work takes a quarter of the step or more.
constexpr double LARGE_SHARE = 0.01;

const Names VIEWS = {"AsStrided", "Broadcast", "Copy", "Depends", "ExpandDims", "Flatten", "Reshape", "Slice",
                     "Split", "Squeeze", "StopGradient", "Transpose", "Unflatten", "WriteToken"};
// These make and grow caches, or write into them in place.
const Names OF_CACHES = {"Concatenate", "DynamicSliceUpdate", "Full", "Pad", "SliceUpdate"};
const Names OUR_PRODUCTS = {"Experts", "GatedLinear", "Linear"};
const Names BLAS_PRODUCTS = {"AddMM", "GatherMM", "Matmul"};  // those of float32 come to `blas.cpp`
const Names OTHER_PRODUCTS = {"Convolution", "GatherQMM", "QQMatmul", "QuantizedMatmul"};

struct Watch {
  double least_work = 0;  // 0: not watching
  std::string found;
};
thread_local Watch watch;

struct Fallback {
  double work = 0, largest_work = 0;
  const array* largest = nullptr;
};

// The multiplications of a product.
double product_work(const array& a, std::string_view name) {
  const array& first = a.inputs()[0];
  return (double)a.size() * (name == "Convolution" ? a.inputs()[1].size() / a.inputs()[1].shape(0) : first.shape(-1));
}

// The multiplications of an operation of the kernels; 0 if it is no product.
double our_work(const array& a, std::string_view name) {
  if (name == "Attention") return 2.0 * a.size() * a.inputs()[1].shape(2);
  return OUR_PRODUCTS.contains(name) || (BLAS_PRODUCTS.contains(name) && a.dtype() == mx::float32) ? product_work(a, name) : 0;
}

// The elements that MLX computes, or that are copied into row order, for an operation without `our_work`.
double slow_work(const array& a, std::string_view name) {
  if (name == "Contiguous") return !a.inputs()[0].has_primitive() && a.inputs()[0].flags().row_contiguous ? 0 : a.size();
  if (dynamic_cast<const Operation*>(&a.primitive()) || a.inputs().empty()) return 0;
  if (VIEWS.contains(name) || OF_CACHES.contains(name) || name.starts_with("View")) return 0;
  if (BLAS_PRODUCTS.contains(name) || OTHER_PRODUCTS.contains(name)) return product_work(a, name);
  return name.starts_with("Gather") ? a.size() : std::max(a.size(), a.inputs()[0].size());
}

void describe(std::ostream& text, const array& a) {
  text << a.dtype() << " [";
  for (size_t axis = 0; axis < a.ndim(); ++axis) text << (axis ? ", " : "") << a.shape(axis);
  text << "]";
}

}  // namespace

void kernels::note_fallbacks(const std::vector<array>& outputs) {
  if (!watch.least_work) return;
  const std::vector<array> graph = sorted_graph(outputs);
  std::map<std::string_view, Fallback> fallbacks;
  double ours = 0;
  for (const array& a : graph) {
    if (a.status() != array::unscheduled || !a.has_primitive() || !a.size()) continue;
    const std::string_view name = a.primitive().name();
    const double own = our_work(a, name), slow = own ? 0 : slow_work(a, name);
    ours += own;
    if (!slow) continue;
    Fallback& all = fallbacks[name];
    all.work += slow;
    if (slow > all.largest_work) all.largest_work = slow, all.largest = &a;
  }
  std::ostringstream text;
  for (const auto& [name, all] : fallbacks) {
    if (all.work < std::max(watch.least_work, LARGE_SHARE * ours)) continue;
    const std::vector<array>& inputs = all.largest->inputs();
    text << name << " of ";
    describe(text, inputs[0]);
    if (inputs.size() > 1) describe(text << " and ", inputs[1]);
    text << "\n";
  }
  watch.found += text.str();
}

// For Python, by ctypes. Evaluations of this thread are watched until the second call, which returns a line for each operation.
extern "C" {

void meshinfer_watch_fallbacks(double least_work) { watch = {least_work, ""}; }
const char* meshinfer_found_fallbacks() { return watch.least_work = 0, watch.found.c_str(); }

}

// Runs the stages of `quantised.h`, which are the same for all types.
#include "panel_kernels.h"
#include "threads.h"

namespace kernels {
namespace {

// Columns that pass through all stages together, so that their unpacked weights stay in the L1 cache.
constexpr int PASS_COLUMNS = 512;
// How many bytes the prefetches are ahead of a product. One stream goes into the L1 cache, which must hold them.
constexpr int LEAD = 20'000, ONE_STREAM_LEAD = 12'000;

// A thread's buffer for one purpose, aligned to cache lines.
enum class For { panel, unpacked, totals, padding };
template <For>
char* scratch(size_t bytes) {
  struct alignas(64) Line {
    char bytes[64];
  };
  static thread_local std::vector<Line> own;
  if (64 * own.size() < bytes) own.resize(bytes / 64 + 1);
  return (char*)own.data();
}

template <class Matches>
const QuantisedType* find_type(const Matches& matches) {
  for (const auto types : {k_types(), small_types(), grid_types()})
    for (const QuantisedType& type : types)
      if (matches(type)) return &type;
  return nullptr;
}

// Returns the panel at `row`, as a copy with more rows of zeros if interleaving would read past the end of the matrix.
Weights whole_panel(const Weights& all, int row) {
  Weights w = all.from(row);
  const int64_t numbers = w.groups() * bytes(w.format);
  // Interleaving reads 16 bytes at a time, from the start of each pass.
  const bool reads_on = w.bits && (w.pitch % 16 || numbers % 16 || PASS_COLUMNS * bytes(w.format) < 16 * w.group);
  if (w.rows >= PANEL_ROWS + (reads_on ? 16 : 0)) return w;
  const int rows = std::min(PANEL_ROWS, w.rows);
  const size_t size = PANEL_ROWS * (w.pitch + 2 * numbers) + 16;
  char* to = (char*)std::memset(scratch<For::padding>(size), 0, size);
  const auto copy = [&](const char*& from, int64_t pitch) { from = (char*)std::memcpy(to, from, rows * pitch), to += PANEL_ROWS * pitch; };
  copy(w.values, w.pitch);
  if (w.bits) copy(w.scales, numbers), copy(w.biases, numbers);
  return w;
}

Prefetch without_prefetching(const void* at) { return {(uint64_t)at << Prefetch::FRACTION_BITS, 0}; }

}  // namespace

const QuantisedType* quantised_type(Blocks blocks) {
  static const auto by_number = [] {
    std::array<const QuantisedType*, 256> types;
    for (int i = 0; i < 256; ++i) types[i] = find_type([&](const QuantisedType& type) { return type.blocks == (Blocks)i; });
    return types;
  }();
  return by_number[(uint8_t)blocks];
}

const QuantisedType* quantised_type(std::string_view name) {
  return find_type([&](const QuantisedType& type) { return type.name == name; });
}

const QuantisedType* quantised_type(const Weights& w) {
  return w.bits && !w.has_small_floats() ? affine_type(w) : quantised_type(w.blocks);
}

void QuantisedInputs::prepare(const QuantisedType& type, const float* const* x, int count, int columns, bool is_narrow) {
  const int each = is_narrow ? 1 : 2;
  count_ = count, planes_ = count * each, sections_ = columns / type.section;
  const int most = planes_ <= 2 * MOST_DIRECT_PLANES ? MOST_DIRECT_PLANES : type.most_planes, tiles = (planes_ + most - 1) / most;
  // Planes are spread evenly, because a nearly empty last tile would waste a pass over the panel.
  firsts_.resize(tiles + 1);
  for (int tile = 0; tile <= tiles; ++tile) firsts_[tile] = (int64_t)count * tile / tiles * each;
  if (const size_t size = (size_t)planes_ * sections_ * type.plane_bytes; size > rounded_.size()) rounded_.resize(size);
  in_parts(tiles, most * columns, [&](int from, int to) {
    for (int tile = from; tile < to; ++tile)
      for (int first = firsts_[tile], plane = first; plane < firsts_[tile + 1]; plane += each) {
        char* const at = &rounded_[((size_t)first * sections_ + plane - first) * type.plane_bytes];
        type.round(x[plane / each], columns, each, at, (firsts_[tile + 1] - first) * type.plane_bytes);
      }
  });
}

void QuantisedInputs::multiply(const Weights& all, int row, float* out, int64_t stride) const {
  const QuantisedType& type = *quantised_type(all);
  const int rows = std::min(PANEL_ROWS, all.rows - row), tiles = (int)firsts_.size() - 1;
  const bool interleaves = !all.is_interleaved || rows < PANEL_ROWS,
             unpacks = planes_ > 2 * MOST_DIRECT_PLANES || !type.direct[std::min(planes_, MOST_DIRECT_PLANES) - 1];
  const Weights w = whole_panel(all, row);
  if (planes_ == 1 && type.multiply_rows && w.pitch % sizeof(Words) == 0) {
    const uint64_t lead = Prefetch::PREFERS_ONE_STREAM ? ONE_STREAM_LEAD : LEAD;
    Prefetch ahead{((uint64_t)(all.values + row * w.pitch) + lead) << Prefetch::FRACTION_BITS, Prefetch::BYTES << Prefetch::FRACTION_BITS,
                   Prefetch::PREFERS_ONE_STREAM};
    float totals[PANEL_ROWS];
    type.multiply_rows(w, rounded_.data(), scratch<For::panel>(w.columns + 12 * PANEL_ROWS * sections_), ahead, totals);
    return (void)std::copy_n(totals, rows, out);
  }
  const int pass = !interleaves && !unpacks && tiles == 1 ? sections_ : PASS_COLUMNS / type.section;
  const auto packed_bytes = [&](int64_t sections) { return sections * type.section / type.weights * type.bytes * PANEL_ROWS; };

  // While a panel is multiplied, as many later bytes are prefetched. Each stage takes a share, roughly by its time.
  const bool has_one_stream = Prefetch::PREFERS_ONE_STREAM && !interleaves && !unpacks && tiles == 1;
  const int64_t size = PANEL_ROWS * w.pitch, lead = has_one_stream ? ONE_STREAM_LEAD : LEAD;
  const int64_t distance = (interleaves ? size : pass == sections_ ? 0 : packed_bytes(pass)) + lead;
  Prefetch ahead{(uint64_t)(all.values + row * w.pitch + distance) << Prefetch::FRACTION_BITS, 0, has_one_stream};
  const float times[] = {interleaves * 3.0f, !unpacks ? 0 : type.direct.back() ? 3.0f : 8.0f, planes_ + (unpacks ? 1 : 2.0f * tiles)};
  const float fetches[] = {size / (16.0f * W), (float)sections_ * ((type.packed_fetches + 1) / 2 * 2),
                           (float)sections_ * tiles * (unpacks ? type.unpacked_fetches : type.packed_fetches)};
  uint64_t steps[3];
  float left = size, time = times[0] + times[1] + times[2];
  for (int stage = 2; stage >= 0; time -= times[stage--]) {
    const float step = times[stage] ? std::min<float>(Prefetch::BYTES, left * times[stage] / time / fetches[stage]) : 0;
    steps[stage] = step * (1 << Prefetch::FRACTION_BITS), left -= step * fetches[stage];
  }

  alignas(64) static float zeros[PANEL_ROWS];
  const bool writes_out = rows == PANEL_ROWS && planes_ == count_;
  const Totals partial{(float*)scratch<For::totals>(planes_ * PANEL_ROWS * sizeof(float)), PANEL_ROWS};
  char* const interleaved = interleaves ? scratch<For::panel>(packed_bytes(pass)) : nullptr;
  char* const unpacked = unpacks ? scratch<For::unpacked>(pass * type.unpacked_bytes) : nullptr;
  for (int begin = 0; begin < sections_; begin += pass) {
    const int sections = std::min(pass, sections_ - begin);
    const char* panel = w.values + packed_bytes(begin);
    if (interleaves) ahead.step = steps[0], type.interleave(w, begin * type.section, (begin + sections) * type.section, interleaved, ahead), panel = interleaved;
    if (unpacks) ahead.step = steps[1], type.unpack(panel, sections, unpacked, ahead), panel = unpacked;
    const bool is_last = writes_out && begin + sections == sections_;
    const Totals from = begin ? partial : Totals{zeros, 0}, to = is_last ? Totals{out, stride} : partial;
    ahead.step = steps[2];
    for (int tile = 0; tile < tiles; ++tile) {
      const int first = firsts_[tile], planes = firsts_[tile + 1] - first;
      // The results of a tile's inputs lie far apart, and each store would wait for memory.
      for (int m = first; is_last && m < first + planes; ++m)
        for (int r : {0, W, PANEL_ROWS - 1}) __builtin_prefetch(to.of(m) + r, 1, 2);
      const char* const x = &rounded_[((size_t)first * sections_ + begin * planes) * type.plane_bytes];
      (unpacks ? type.unpacked[planes - 1] : type.direct[planes - 1])(panel, x, sections, ahead, {from.of(first), from.stride}, {to.of(first), to.stride});
    }
  }
  for (int m = 0; !writes_out && m < count_; ++m)
    if (planes_ == count_) std::copy_n(partial.of(m), rows, out + m * stride);
    else for (int r = 0; r < rows; ++r) out[m * stride + r] = partial.of(2 * m)[r] + partial.of(2 * m + 1)[r];
}

void interleave_in_place(Blocks blocks, char* values, int64_t pitch, int rows) {
  const QuantisedType& type = *quantised_type(blocks);
  char* const copy = scratch<For::panel>(PANEL_ROWS * pitch);
  const Weights w{PANEL_ROWS, (int)(pitch / type.bytes * type.weights), 0, 0, Format::f32, copy, nullptr, nullptr, pitch, blocks};
  for (Prefetch none = without_prefetching(copy); rows >= PANEL_ROWS; rows -= PANEL_ROWS, values += PANEL_ROWS * pitch)
    std::memcpy(copy, values, PANEL_ROWS * pitch), type.interleave(w, 0, w.columns, values, none);
}

void restore_in_place(Blocks blocks, char* values, int64_t pitch, int rows) {
  char* const copy = scratch<For::panel>(PANEL_ROWS * pitch);
  for (; rows >= PANEL_ROWS; rows -= PANEL_ROWS, values += PANEL_ROWS * pitch)
    std::memcpy(copy, values, PANEL_ROWS * pitch), quantised_type(blocks)->restore(copy, values, pitch);
}

void read_rows(const Weights& all, float* to) {
  const QuantisedType& type = *quantised_type(all);
  char* const panel = scratch<For::panel>(PANEL_ROWS * all.pitch);
  char* const unpacked = scratch<For::unpacked>(all.columns / type.section * type.unpacked_bytes);
  Prefetch none = without_prefetching(panel);
  for (int row = 0; row < all.rows; row += PANEL_ROWS) {
    type.interleave(whole_panel(all, row), 0, all.columns, panel, none);
    type.unpack(panel, all.columns / type.section, unpacked, none);
    type.dequantise(unpacked, all.columns / type.section, std::min(PANEL_ROWS, all.rows - row), to + (int64_t)row * all.columns, all.columns);
  }
}

}  // namespace kernels

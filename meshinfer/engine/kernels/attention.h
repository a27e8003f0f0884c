// softmax(scale * q k^T + mask) v for one key-value head and the queries that share it, in one pass over the context.
//
// The context is read in blocks of SPAN keys. For each query the largest score, the sum of exponentials and the
// weighted sum of values so far are kept, and rescaled when a block has a larger score (the online softmax of
// FlashAttention, Dao et al. 2022), so scores never take more memory than one block.
//
//   few queries (decode)     keys and values are read once for all queries, and converted to float32 in registers
//   many queries (prefill)   a panel of N queries is held in registers, and both products are tiled as in `linear.h`.
//                            Each block of the context is converted to float32 once for several panels
//
// With `narrow_decode` (8-bit activations in decode), both paths sum in the same order. A token's result is then
// bit-identical in prefill, speculative and decode steps. With W as the SIMD width, that order is:
//
//   a score, a block's sum of exponentials    W partial sums of every W-th term, then a tree reduction as in `sum`
//   the weighted values                       key after key
//   the context                               in parts of PART keys, which are merged one after the other
#pragma once
#include <limits>

#include "kv_rows.h"
#include "linear.h"
#include "threads.h"

namespace kernels {

constexpr int SPAN = 256;
constexpr int PART = 4 * SPAN;  // number of keys in one thread's task in a decode step
constexpr float UNSEEN = -std::numeric_limits<float>::infinity();

enum class MaskType : uint8_t { f32, f16, boolean };

// One query, with its mask and the address of its result.
struct Query {
  const float* q;             // the query vector, already scaled
  int seen;                   // the query may attend to keys [0, seen)
  int hidden = 0;             // its mask is known to hide keys [0, hidden)
  const char* mask = nullptr; // per key: a bool or an additive float; null without a mask
  int64_t mask_step = 0;      // stride of the mask, in bytes per key
  MaskType mask_type = MaskType::f32;
  float sink = UNSEEN;        // attention sink: an extra score without a value
  float* out;
};

inline void apply_mask(const Query& query, int from, int count, float* scores, int64_t step) {
  const int seen = std::clamp(query.seen - from, 0, count);
  for (int t = seen; t < count; ++t) scores[t * step] = UNSEEN;
  for (int t = 0; query.mask && t < seen; ++t) {
    const char* at = query.mask + (from + t) * query.mask_step;
    if (query.mask_type == MaskType::f32) scores[t * step] += *(const float*)at;
    else if (query.mask_type == MaskType::f16) scores[t * step] = half(at) == UNSEEN ? UNSEEN : scores[t * step] + half(at);
    else if (!*at) scores[t * step] = UNSEEN;
  }
}
inline bool are_zero(const uint16_t* halves, int count) {
  uint16_t bits = 0;
  for (int i = 0; i < count; ++i) bits |= halves[i];
  return !bits;
}
inline bool is_masked(const Query& query, int from, int count) {
  if (from + count > query.seen) return true;
  if (!query.mask) return false;
  if (query.mask_type == MaskType::f16 && query.mask_step == 2) return !are_zero((const uint16_t*)query.mask + from, count);
  return query.mask_type != MaskType::boolean || query.mask_step != 1 || std::memchr(query.mask + from, 0, count);
}

// Counts the leading keys that are masked for all queries, such as batch padding. Skipping them makes a row's result
// bit-identical to its unbatched result.
inline int hidden_keys(const Query* queries, int how_many, int keys) {
  for (int m = 0; m < how_many; ++m) {
    const Query& query = queries[m];
    if (!query.mask || query.mask_type != MaskType::boolean || query.mask_step != 1) keys = std::min(keys, query.hidden);
    else if (const void* seen = std::memchr(query.mask, 1, keys)) keys = (const char*)seen - query.mask;
  }
  return keys;
}

// Returns exp(scores - top). `top` is the largest score, and must be finite.
inline Floats weights_of(Floats scores, Floats top) {
  const Floats x = scores - top;
  Floats weights = x < -87.0f ? Floats{} : unclamped_exp(x);
  // Stops the compiler from fusing the last multiplication of `exp` with the caller's addition.
  KEEP_IN_REGISTER(weights);
  return weights;
}

// A query's online softmax state after a part of its context. `mixed` is the weighted sum of values, not yet divided by
// `total`.
struct Partial {
  float largest, total;
  float* mixed;
};

// Merges a query's partial results, accumulating in the query's output buffer.
class Merged {
 public:
  void start(const Query& query, int width) {
    all_ = {query.sink, query.sink == UNSEEN ? 0.0f : 1.0f, query.out}, width_ = width;
    std::fill_n(all_.mixed, width, 0.0f);
  }

  // Not inlined: the compiler might fuse multiplications and additions differently in each copy, which changes the
  // rounding.
  __attribute__((noinline)) void add(const Partial& part) {
    if (part.largest == UNSEEN) return;
    const float top = std::max(all_.largest, part.largest), before = std::exp(all_.largest - top), own = std::exp(part.largest - top);
    all_.total = all_.total * before + part.total * own, all_.largest = top;
    int d = 0;
    for (; d + W <= width_; d += W) store(all_.mixed + d, load(all_.mixed + d) * before + load(part.mixed + d) * own);
    for (; d < width_; ++d) all_.mixed[d] = all_.mixed[d] * before + part.mixed[d] * own;
  }

  void finish() const {
    const float share = all_.total > 0 ? 1 / all_.total : 0.0f;  // a fully masked query yields 0
    for (int d = 0; d < width_; ++d) all_.mixed[d] *= share;
  }

 private:
  Partial all_;
  int width_;
};

// ---- few queries -------------------------------------------------------------------------------------------------

constexpr int AHEAD_BYTES = 4096;  // how far ahead rows are prefetched
constexpr int MOST_FEW = 32;       // maximum queries per KV head in `attend_few`

// Calls use(count, m) for each group of up to four queries, where m is the group's first query. `count` is a
// std::integral_constant.
template <class Use>
__attribute__((always_inline)) inline void in_fours(int queries, const Use& use) {
  int m = 0;
  for (; m + 4 <= queries; m += 4) use(std::integral_constant<int, 4>(), m);
  if (queries - m == 3) use(std::integral_constant<int, 3>(), m);
  if (queries - m == 2) use(std::integral_constant<int, 2>(), m);
  if (queries - m == 1) use(std::integral_constant<int, 1>(), m);
}

constexpr int SCORES_PITCH = SPAN + 16;  // padded so that a whole register fits after the last score

// scores[m][t] = q[m] . k[t]. Keys are read a few at a time, and reused for all queries.
template <class Reader>
__attribute__((noinline)) void score_few(const Query* queries, int how_many, const Reader reader, const char* keys, int64_t pitch,
                                         int count, float* scores) {
  constexpr int KEYS = VECTOR_REGISTERS == 32 ? 4 : 3;
  const int width = reader.width, size = reader.size();
  const int64_t ahead = (AHEAD_BYTES / size + 1) * pitch;
  for (int t = 0; t < count; t += KEYS) {
    const char* k[KEYS];
    for (int i = 0; i < KEYS; ++i) {
      k[i] = keys + std::min(t + i, count - 1) * pitch;
      for (int byte = 0; byte < size; byte += 64) __builtin_prefetch(k[i] + ahead + byte);
    }
    in_fours(how_many, [&](auto group, int first) __attribute__((always_inline)) {
      constexpr int M = group;
      Floats total[M][KEYS] = {};
      int d = 0;
      for (; d + W <= width; d += W) {
        Floats row[KEYS];
        for (int i = 0; i < KEYS; ++i) row[i] = reader.lanes(k[i], d);
        for (int m = 0; m < M; ++m) {
          Floats q = load(queries[first + m].q + d);
          KEEP_IN_REGISTER(q);
          for (int i = 0; i < KEYS; ++i) total[m][i] += row[i] * q;
        }
      }
      for (int m = 0; m < M; ++m) {
        const auto four = sums(total[m][0], total[m][1], total[m][2], total[m][KEYS - 1]);
        std::memcpy(scores + (first + m) * SCORES_PITCH + t, &four, sizeof four);
      }
    });
    for (int d = width / W * W; d < width; ++d)
      for (int m = 0; m < how_many; ++m)
        for (int i = 0; i < KEYS; ++i) scores[m * SCORES_PITCH + t + i] += reader.one(k[i], d) * queries[m].q[d];
  }
}

// out[m] += sum over t of scores[m][t] * v[t]. Values are taken in runs that stay in the first-level cache for all queries.
template <class Reader>
__attribute__((noinline)) void weigh_few(const float* scores, int how_many, const Reader reader, const char* values, int64_t pitch,
                                         int count, float* out) {
  constexpr int RUN = 16, SIDE = VECTOR_REGISTERS == 32 ? 4 : 2;  // SIDE: registers of a value row processed at once
  const int width = reader.width;
  for (int from = 0; from < count; from += RUN, values += RUN * pitch, scores += RUN) {
    const int run = std::min(RUN, count - from);
    // Prefetch the next RUN value rows in memory order, spreading the prefetches over the reads of the current rows.
    // If other heads lie between the rows, prefetch only the columns that are being read.
    const bool has_gaps = pitch > reader.size();
    const char* ahead = values + RUN * pitch;
    const int64_t step = has_gaps ? pitch : pitch * SIDE * W / width / ((how_many + 3) / 4);
    const auto add = [&](auto side, int d) __attribute__((always_inline)) {
      in_fours(how_many, [&](auto group, int first) __attribute__((always_inline)) {
        constexpr int M = group, S = side;
        Floats total[M][S];
        for (int m = 0; m < M; ++m)
          for (int i = 0; i < S; ++i) total[m][i] = load(out + (first + m) * width + d + i * W);
        const char* row = values;
        if (has_gaps) ahead = values + RUN * pitch + d * Reader::SIZE;
        for (int t = 0; t < run; ++t, row += pitch, ahead += step) {
          Floats v[S];
          for (int i = 0; i < S; ++i) v[i] = reader.lanes(row, d + i * W);
          for (int byte = 0; byte < S * W * Reader::SIZE; byte += 64) __builtin_prefetch(ahead + byte);
          for (int m = 0; m < M; ++m) {
            const Floats score = all(scores[(first + m) * SCORES_PITCH + t]);
            for (int i = 0; i < S; ++i) total[m][i] += v[i] * score;
          }
        }
        for (int m = 0; m < M; ++m)
          for (int i = 0; i < S; ++i) store(out + (first + m) * width + d + i * W, total[m][i]);
      });
    };
    int d = 0;
    for (; d + SIDE * W <= width; d += SIDE * W) add(std::integral_constant<int, SIDE>(), d);
    for (; d + W <= width; d += W) add(std::integral_constant<int, 1>(), d);
    for (; d < width; ++d)
      for (int t = 0; t < run; ++t) {
        const float v = reader.one(values + t * pitch, d);
        for (int m = 0; m < how_many; ++m) out[m * width + d] += scores[m * SCORES_PITCH + t] * v;
      }
  }
}

// One step of the online softmax: turns `count` scores into exponentials relative to the running maximum. Returns the
// factor that rescales earlier results.
inline float soften(float* scores, int count, float& largest, float& total) {
  float top = largest;
  Floats tops = all(top);
  store(scores + count, all(UNSEEN));  // pads the last register with masked scores
  for (int t = 0; t < count; t += W) tops = larger(tops, load(scores + t));
  for (int i = 0; i < W; ++i) top = std::max(top, tops[i]);
  if (top == UNSEEN) return std::fill_n(scores, count, 0.0f), 1.0f;
  Floats added{};
  for (int t = 0; t < count; t += W) {
    const Floats e = weights_of(load(scores + t), all(top));
    store(scores + t, e), added += e;
  }
  const float before = weights_of(all(largest), all(top))[0];
  total = total * before + sum(added), largest = top;
  return before;
}

// Computes partial attention for up to MOST_FEW queries over keys [from, to). The `mixed` buffers in `partial` must be
// contiguous.
inline void attend_few(const Query* queries, int how_many, const Context& keys, const Context& values, int from, int to,
                       Partial* partial) {
  static thread_local std::vector<float> key_space, value_space;
  alignas(64) float scores[MOST_FEW * SCORES_PITCH];
  float* const mixed = partial[0].mixed;
  std::fill_n(mixed, how_many * values.width, 0.0f);
  for (int m = 0; m < how_many; ++m) partial[m].largest = UNSEEN, partial[m].total = 0;
  for (int first = from; first < to; first += SPAN) {
    const int count = std::min(SPAN, to - first);
    keys.with_rows(first, count, key_space, [&](auto reader, const char* rows, int64_t pitch) {
      score_few(queries, how_many, reader, rows, pitch, count, scores);
    });
    for (int m = 0; m < how_many; ++m) {
      float* const mine = scores + m * SCORES_PITCH;
      if (is_masked(queries[m], first, count)) apply_mask(queries[m], first, count, mine, 1);
      const float before = soften(mine, count, partial[m].largest, partial[m].total);
      if (before != 1.0f) for (int d = 0; d < values.width; ++d) mixed[m * values.width + d] *= before;
    }
    values.with_rows(first, count, value_space, [&](auto reader, const char* rows, int64_t pitch) {
      weigh_few(scores, how_many, reader, rows, pitch, count, mixed);
    });
  }
}

// ---- many queries ------------------------------------------------------------------------------------------------

// out[m * N + n] = sum over k of a(m, k) * b[k * b_stride + n], where a(m, k) = a[m * row + k * column], for M rows m.
template <int M>
inline void multiply_strided(const float* a, int64_t row, int64_t column, const float* b, int64_t b_stride, int depth,
                             Floats (&low)[M], Floats (&high)[M]) {
#pragma GCC unroll 2
  for (int k = 0; k < depth; ++k, a += column, b += b_stride) {
    const Floats b0 = load(b), b1 = load(b + W);
#pragma GCC unroll 12
    for (int m = 0; m < M; ++m) {
      const Floats x = all(a[m * row]);
      low[m] += b0 * x, high[m] += b1 * x;
    }
  }
}

// Up to N queries of one KV head, with their running online softmax state.
class QueryPanel {
 public:
  int to;  // end of the keys that any of the panel's queries may attend to

  void start(const Query* first, int how_many, int key_width, int value_width) {
    queries = first, count = how_many, depth = key_width, width = value_width, padded = (width + N - 1) / N * N, to = 0;
    turned.assign_zeros((size_t)depth * N);
    start_part();
    const int terms = narrow_decode ? depth / W : 0;
    for (int n = 0; n < count; ++n) {
      for (int term = 0; term < terms; ++term)  // store the terms of each partial sum contiguously
        for (int lane = 0; lane < W; ++lane) turned[(size_t)(lane * terms + term) * N + n] = queries[n].q[term * W + lane];
      for (int d = terms * W; d < depth; ++d) turned[(size_t)d * N + n] = queries[n].q[d];
      merged[n].start(queries[n], width);
      to = std::max(to, queries[n].seen);
    }
  }

  // Attends to keys and values [first, first + span). The values are laid out in strips of N columns
  // (`Context::in_strips`).
  __attribute__((noinline)) void attend(int first, int span, const float* k, int64_t key_step, const float* strips, bool ends_part) {
    alignas(64) float scores[SPAN * N], before[N];  // scores: [key][query]
    narrow_decode ? score_as_decode(k, key_step, span, scores) : score_by_column(k, key_step, span, scores);
    for (int n = 0; n < count; ++n)
      if (is_masked(queries[n], first, span)) apply_mask(queries[n], first, span, &scores[n], N);
    Floats tops[2] = {load(largest), load(largest + W)};
    for (int t = 0; t < span; ++t) tops[0] = larger(tops[0], load(&scores[t * N])), tops[1] = larger(tops[1], load(&scores[t * N + W]));
    for (int half = 0; half < N; half += W) {
      const Floats top = tops[half / W], base = top == UNSEEN ? Floats{} : top, old = load(largest + half);
      Floats added[W] = {};
      for (int t = 0; t < span; ++t) {
        const Floats e = weights_of(load(&scores[(size_t)t * N + half]), base);
        store(&scores[(size_t)t * N + half], e), added[t % W] += e;
      }
      for (int apart = W / 2; apart; apart /= 2)
        for (int i = 0; i < apart; ++i) added[i] += added[i + apart];
      const Floats factor = weights_of(old, base);
      store(before + half, factor), store(largest + half, top);
      store(total + half, load(total + half) * factor + added[0]);
    }
    for (int d = 0; d < padded; d += N, strips += SPAN * N) {
      int n = 0;
      for (; n + TILE <= N && n < count; n += TILE) weigh<TILE>(scores, before, n, strips, span, d);
      if (n < count) weigh<N % TILE>(scores, before, n, strips, span, d);
    }
    if (!ends_part && first + span < to) return;
    for (int n = 0; n < count; ++n) merged[n].add({largest[n], total[n], &mixed[(size_t)n * padded]});
    if (first + span < to) start_part();
  }

  void finish() const {
    for (int n = 0; n < count; ++n) merged[n].finish();
  }

 private:
  void start_part() {
    mixed.assign_zeros((size_t)N * padded);
    for (int n = 0; n < N; ++n) largest[n] = UNSEEN, total[n] = 0;
  }

  // Computes the scores by summing over the key's columns in sequence. With AVX-512, this makes attention 10 % faster
  // than the summation order of `score_as_decode`.
  void score_by_column(const float* k, int64_t key_step, int span, float* scores) const {
    int t = 0;
    for (; t + TILE <= span; t += TILE) {
      Floats low[TILE] = {}, high[TILE] = {};
      multiply_strided<TILE>(k + t * key_step, key_step, 1, turned.data(), N, depth, low, high);
      for (int i = 0; i < TILE; ++i) store(&scores[(size_t)(t + i) * N], low[i]), store(&scores[(size_t)(t + i) * N + W], high[i]);
    }
    for (; t < span; ++t) {
      Floats low[1] = {}, high[1] = {};
      multiply_strided<1>(k + t * key_step, key_step, 1, turned.data(), N, depth, low, high);
      store(&scores[(size_t)t * N], low[0]), store(&scores[(size_t)t * N + W], high[0]);
    }
  }

  // Adds up each score in the same order as `score_few`, so that the result is bit-identical to a decode step's.
  void score_as_decode(const float* k, int64_t key_step, int span, float* scores) const {
    constexpr int KEYS = 6;
    const int known = key_step == depth ? depth : 0;
    const auto score_keys = known == 64    ? &QueryPanel::score<KEYS, 64>
                            : known == 128 ? &QueryPanel::score<KEYS, 128>
                            : known == 256 ? &QueryPanel::score<KEYS, 256>
                                           : &QueryPanel::score<KEYS>;
    int t = 0;
    for (; span >= KEYS && t < span; t += KEYS) {
      t = std::min(t, span - KEYS);  // scoring some keys twice is faster than scoring the last ones singly
      (this->*score_keys)(k + t * key_step, key_step, &scores[t * N]);
    }
    for (; t < span; ++t) score<1>(k + t * key_step, key_step, &scores[t * N]);
  }

  // Computes one branch of the summation tree for the scores of M keys. The branch sums the query-key products of every
  // APART-th column, starting at `k` and `q`.
  template <int M, int DEPTH, int APART>
  __attribute__((always_inline)) void branch(const float* k, int64_t key_step, const float* q, Floats (&low)[M], Floats (&high)[M]) const {
    const int terms = (DEPTH ? DEPTH : depth) / W;  // number of terms in each partial sum
    if constexpr (APART < W) {
      Floats other_low[M], other_high[M];
      branch<M, DEPTH, 2 * APART>(k, key_step, q, other_low, other_high);
      branch<M, DEPTH, 2 * APART>(k + APART, key_step, q + APART * terms * N, low, high);
      for (int m = 0; m < M; ++m) low[m] += other_low[m], high[m] += other_high[m];
    } else {
      for (int m = 0; m < M; ++m) low[m] = high[m] = Floats{};
      multiply_strided<M>(k, DEPTH ? DEPTH : key_step, W, q, N, terms, low, high);
    }
    for (int m = 0; m < M; ++m) {
      KEEP_IN_ORDER(low[m]);
      KEEP_IN_ORDER(high[m]);
    }
  }

  // Computes the scores of M keys. DEPTH is the key width if it is known at compile time and the keys are contiguous,
  // and otherwise 0.
  template <int M, int DEPTH = 0>
  __attribute__((noinline)) void score(const float* k, int64_t key_step, float* scores) const {
    const float* const q = turned.data();
    const int whole = depth / W * W;
    constexpr int BRANCHES = 4;  // unrolling the whole tree would overflow the cache of decoded instructions
    static constexpr int REVERSED[] = {0, 2, 1, 3};
    Floats waiting[2][M][2];  // the pending left branch at each level of the summation tree
#pragma GCC unroll 1
    for (int i = 0; i < BRANCHES; ++i) {
      const int lane = REVERSED[i];
      Floats low[M], high[M];
      branch<M, DEPTH, BRANCHES>(k + lane, key_step, q + lane * (whole / W) * N, low, high);
      int level = 0;
      for (; i >> level & 1; ++level)
        for (int m = 0; m < M; ++m) low[m] += waiting[level][m][0], high[m] += waiting[level][m][1];
      float* const to = i == BRANCHES - 1 ? scores : (float*)waiting[level];
      for (int m = 0; m < M; ++m) store(to + m * N, low[m]), store(to + m * N + W, high[m]);
    }
    for (int d = whole; d < depth; ++d)
      for (int m = 0; m < M; ++m)
        for (int n = 0; n < N; ++n) scores[m * N + n] += k[m * key_step + d] * q[d * N + n];
  }

  // For the M queries from index n, rescales output columns [d, d + N) by `before` and adds the score-weighted values.
  template <int M>
  void weigh(const float* scores, const float* before, int n, const float* strip, int span, int d) {
    float* const at = &mixed[(size_t)n * padded + d];
    Floats low[M], high[M];
    for (int i = 0; i < M; ++i) low[i] = load(at + i * padded) * before[n + i], high[i] = load(at + i * padded + W) * before[n + i];
    multiply_strided<M>(scores + n, 1, N, strip, N, span, low, high);
    for (int i = 0; i < M; ++i) store(at + i * padded, low[i]), store(at + i * padded + W, high[i]);
  }

  const Query* queries;
  int count, depth, width, padded;
  AlignedFloats turned, mixed;  // transposed queries [d][query]; weighted values [query][d]
  // Each query's maximum score and sum of exponentials, within the current part of the context.
  float largest[N], total[N];
  Merged merged[N];
};

// Number of query panels (of N queries each) that share one pass over the context. With more, their queries and results
// overflow the L2 cache.
constexpr int QUERY_PANELS = 8;

// Computes attention for up to QUERY_PANELS * N queries of one KV head, starting at the key `from`.
inline void attend_many(const Query* queries, int count, const Context& keys, const Context& values, int from = 0) {
  static thread_local std::vector<float> key_space, value_space;
  static thread_local std::vector<QueryPanel> panels(QUERY_PANELS);
  const int used = (count + N - 1) / N;
  int to = 0, hidden = queries[0].hidden;
  for (int i = 0; i < count; ++i) hidden = std::min(hidden, queries[i].hidden);
  for (int i = 0; i < used; ++i) {
    panels[i].start(queries + i * N, std::min(N, count - i * N), keys.width, values.width);
    to = std::max(to, panels[i].to);
  }
  // Only whole blocks of hidden keys are skipped, which keeps the order of summation.
  for (int first = from + std::max(0, hidden - from) / SPAN * SPAN; first < to; first += SPAN) {
    const bool ends_part = (first - from + SPAN) % PART == 0;
    int64_t key_step;
    const float* k = keys.read(first, std::min(SPAN, to - first), key_space, key_step);
    const float* v = values.in_strips<N, SPAN>(first, std::min(SPAN, to - first), value_space);
    for (int i = 0; i < used; ++i)
      if (first < panels[i].to) panels[i].attend(first, std::min(SPAN, panels[i].to - first), k, key_step, v, ends_part);
  }
  for (int i = 0; i < used; ++i) panels[i].finish();
}

// ---- all heads ---------------------------------------------------------------------------------------------------

struct KvHead {
  Context keys, values;
};

constexpr int SCRATCH_FLOATS = 1 << 20;  // limits the buffers that the planner's memory model does not count

// Up to MOST_FEW queries, starting at `first`, and the keys [from, to) of one head.
struct ContextPart {
  int head, first, count, from, to;
};

// Computes the parts on all threads and merges them in order. `most` is the largest number of queries in a part.
inline void attend_parts(const std::vector<Query>& queries, const std::vector<KvHead>& heads, const std::vector<ContextPart>& parts, int most) {
  auto& threads = Threads::shared();
  const int width = heads[0].values.width;
  const size_t at_once = std::min<size_t>(parts.size(), std::max(SCRATCH_FLOATS / (most * width), 4 * threads.count()));
  const AlignedFloats mixed(at_once * most * width);
  std::vector<Partial> partial(at_once * most);
  std::vector<Merged> merged(queries.size());
  for (size_t i = 0; i < partial.size(); ++i) partial[i].mixed = mixed.data() + i * width;
  for (size_t i = 0; i < merged.size(); ++i) merged[i].start(queries[i], width);
  for (size_t done = 0; done < parts.size(); done += at_once) {
    const int count = (int)std::min(at_once, parts.size() - done);
    threads.run(count, [&](int i) {
      const ContextPart& part = parts[done + i];
      attend_few(&queries[part.first], part.count, heads[part.head].keys, heads[part.head].values, part.from, part.to, &partial[i * most]);
    });
    for (int i = 0; i < count; ++i)
      for (int m = 0; m < parts[done + i].count; ++m) merged[parts[done + i].first + m].add(partial[i * most + m]);
  }
  for (const Merged& each : merged) each.finish();
}

// Computes attention on all threads. Each of `heads` has the same number of consecutive `queries`.
inline void attend(const std::vector<Query>& queries, const std::vector<KvHead>& heads) {
  const int total = (int)queries.size(), count = (int)heads.size(), each = total / count;
  std::vector<int> starts(count), ends(count);
  for (int head = 0; head < count; ++head) {
    for (int i = 0; i < each; ++i) ends[head] = std::max(ends[head], queries[head * each + i].seen);
    starts[head] = hidden_keys(&queries[head * each], each, ends[head]);
  }
  auto& threads = Threads::shared();
  // Make the groups of queries as large as possible while each thread still gets several. The results do not depend on
  // the grouping.
  const int together = N * std::clamp(total / (N * 4 * threads.count()), 1, QUERY_PANELS), groups = (each + together - 1) / together;
  // A speculative step can have fewer groups than threads. It then splits the context too, if that changes no result.
  if (each > MOST_FEW && (count * groups >= threads.count() || !narrow_decode))
    return threads.run(count * groups, [&](int part) {
      const int head = part / groups, first = part % groups * together;
      attend_many(&queries[(int64_t)head * each + first], std::min(together, each - first), heads[head].keys, heads[head].values, starts[head]);
    });
  // Split long contexts, so that all threads have work. The split does not depend on the number of threads.
  std::vector<ContextPart> parts;
  for (int head = 0; head < count; ++head)
    for (int first = 0; first < each; first += MOST_FEW)
      for (int from = starts[head]; from < ends[head]; from += PART)
        parts.push_back({head, head * each + first, std::min(MOST_FEW, each - first), from, std::min(ends[head], from + PART)});
  attend_parts(queries, heads, parts, std::min(MOST_FEW, each));
}

}  // namespace kernels

// Prints what some threads reach together, per second: bytes read from memory, products of bytes, products of float32.
#include <sys/mman.h>

#include <cstdio>

#include "byte_products.h"
#include "threads.h"

using namespace kernels;

// The best of some runs, in which work(part) does `each` units.
static double rate(int parts, double each, const std::function<void(int)>& work) {
  double best = 0;
  for (int run = 0; run < 5; ++run) {
    Threads::shared().use(Threads::shared().count());  // a disturbed run makes the pool back off to fewer threads
    const auto began = std::chrono::steady_clock::now();
    Threads::shared().run(parts, work);
    best = std::max(best, parts * each / std::chrono::duration<double>(std::chrono::steady_clock::now() - began).count());
  }
  return best;
}

template <class V, class Step>
static double arithmetic(int products, const Step& step) {
  constexpr int SUMS = 12, ROUNDS = 200'000;
  return rate(256, (double)SUMS * ROUNDS * products, [&](int) {
    V sums[SUMS] = {}, a{}, b{};
    for (int round = 0; round < ROUNDS; ++round)
#pragma GCC unroll 12
      for (int i = 0; i < SUMS; ++i) {
        KEEP_IN_ORDER(a);
        KEEP_IN_ORDER(b);
        sums[i] = step(sums[i], a, b);
        KEEP_IN_ORDER(sums[i]);
      }
  });
}

int main(int, char** arguments) {
  Threads::shared().use(std::atoi(arguments[1]));
  constexpr size_t PART = 2 << 20, PARTS = 512;
  char* const memory = (char*)std::aligned_alloc(PART, PARTS * PART);
  madvise(memory, PARTS * PART, MADV_HUGEPAGE), std::memset(memory, 1, PARTS * PART);
  const double read = rate(PARTS, PART, [&](int part) {
    for (const char *at = memory + part * PART, *end = at + PART / 4; at < end; at += 64)
      for (int stream = 0; stream < 4; ++stream) {
        __builtin_prefetch(at + stream * PART / 4 + 2048);
        Ints some = load<Ints>(at + stream * PART / 4);
        KEEP_IN_ORDER(some);
      }
  });
  const double bytes = arithmetic<Ints>(4 * W, [](Ints sum, Ints a, Ints b) { return add_fours(sum, (Words)a, b); });
  const double floats = arithmetic<Floats>(W, [](Floats sum, Floats a, Floats b) { return sum + a * b; });
  std::printf("%g %g %g\n", read, bytes, floats), std::fflush(stdout);
  std::_Exit(0);  // the threads never end
}

// What other files need to know of `capture.cpp`.
#pragma once
#include "operation.h"

namespace kernels {

// Takes a task of the graph that this thread is capturing. False: the caller runs it as usual.
bool capture_task(std::function<void()>& task);

// If keys and values are whole caches that a captured step writes to: the index of the written token, which is their last.
std::optional<mx::array> last_token_of(const mx::array& keys, const mx::array& values);

}  // namespace kernels

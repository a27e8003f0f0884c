// The kernels of `k_products.h`. They compile in parallel with those of `products.cpp`.
#include "k_products.h"

namespace kernels {
K_PRODUCTS(template);
}

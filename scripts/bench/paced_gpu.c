// A GPU for llama.cpp that computes no layers, but takes about as long as an RTX 5090. It shows what the host adds.
// Its outputs are random numbers. Graphs with tiny weights are really computed, so that a device's trial passes.
#include <sys/mman.h>
#include <sys/prctl.h>
#include <time.h>

#define NAME "Paced"
#define DESCRIPTION "Paced GPU"
#define MEMORY_BYTES (32ull << 30)
#include "emulated_gpu.h"

enum { NOISE = 1 << 20, TINY_BYTES = 8 << 20, TINY_CONTEXT = 4096, PAGE_BYTES = 4096 };
// In bytes, operations or nodes per second. They give llama.cpp's published rates for Qwen3.6-35B-A3B on that GPU.
static const double WEIGHT_RATE = 1500e9, PRODUCT_RATE = 43e12, KV_RATE = 1400e9, ATTENTION_RATE = 150e12;
static const double NODE_RATE = 0.94e6;  // each kernel has a fixed cost, which is most of a decode step
static const double UPLOAD_RATE = 25e9;  // PCIe 4.0 with 16 lanes
static double busy_until;
static float noise[2 * NOISE];

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + 1e-9 * time.tv_nsec;
}

static void sleep_until(double seconds) {
    if (now() >= seconds) return;
    prctl(PR_SET_TIMERSLACK, 1);
    struct timespec until = {(time_t)seconds, (long)(1e9 * (seconds - (time_t)seconds))};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL)) {}
}

// CUDA spins. Doing so for a whole prefill chunk would starve the other nodes on a small machine.
static void synchronize(ggml_backend_t _) {
    sleep_until(busy_until - 0.005);
    while (now() < busy_until) {}
}

static void fill_with_noise(struct ggml_tensor *node) {
    for (int index = noise[0] ? 2 * NOISE : 0; index < 2 * NOISE; index++)
        for (int term = 0; term < 4; term++) noise[index] += 4.0f * rand() / RAND_MAX - 2;
    // This share of all rows are the same, so that a draft token is accepted with its square.
    double usual = getenv("PACED_GPU_AGREEMENT") ? atof(getenv("PACED_GPU_AGREEMENT")) : 0;
    for (int64_t row = 0; row < ggml_nrows(node); row++) {
        int first = rand() < usual * RAND_MAX ? 0 : rand() % NOISE;
        memcpy((float *)node->data + row * node->ne[0], noise + first, 4 * MIN(node->ne[0], NOISE));
    }
}

// Only the maximum of each window, which also stands in for the mean. The CPU's own kernel takes longer than a step.
static void pool(struct ggml_tensor *node) {
    const struct ggml_tensor *source = node->src[0];
    for (int64_t index = 0, width = node->op_params[1]; index < ggml_nelements(node); index++) {
        const float *values = (float *)source->data + index / node->ne[0] * source->ne[0] + index % node->ne[0] * width;
        float largest = values[0];
        for (int column = 0; column < width; column++) largest = MAX(largest, values[column]);
        ((float *)node->data)[index] = largest;
    }
}

static enum ggml_status compute(ggml_backend_t backend, struct ggml_cgraph *graph) {
    double began = MAX(now(), busy_until), bytes = 0, operations = 0, attention = 0, context = 0, nodes = 0;
    int sampling = graph->n_nodes;  // the first node after the logits
    for (int index = 0; index < graph->n_nodes; index++) {
        struct ggml_tensor *node = graph->nodes[index], *first = node->src[0];
        if (!ggml_nelements(node) || ggml_op_is_empty(node->op)) continue;
        nodes++;
        if (node->op == GGML_OP_MUL_MAT || node->op == GGML_OP_MUL_MAT_ID) {
            double share = node->op == GGML_OP_MUL_MAT ? 1 : (double)node->ne[1] * node->ne[2] / first->ne[2];
            bytes += ggml_nbytes(first) * MIN(share, 1);
            operations += 2.0 * first->ne[0] * ggml_nelements(node);
            if (!strcmp(node->name, "result_output")) sampling = index + 1;
        } else if (node->op == GGML_OP_FLASH_ATTN_EXT) {
            double rows = node->src[3]->ne[0], slices = node->src[3]->ne[3];  // of the mask
            context = rows;
            double keys = rows * slices * node->src[1]->ne[0] * node->src[1]->ne[2];
            attention += MAX(4 * keys / KV_RATE, 4 * ggml_nelements(first) * rows / ATTENTION_RATE);
        }
    }
    if (bytes < TINY_BYTES && context < TINY_CONTEXT) return compute_on_cpu(backend, graph, 0, graph->n_nodes);
    busy_until = began + nodes / NODE_RATE + MAX(bytes / WEIGHT_RATE, operations / PRODUCT_RATE) + attention;
    for (int index = 0; index < graph->n_nodes; index++) {
        struct ggml_tensor *node = graph->nodes[index];
        if (index >= sampling && node->op == GGML_OP_POOL_2D) pool(node);
        else if (index >= sampling) compute_on_cpu(backend, graph, index, index + 1);
        else if (node->flags & GGML_TENSOR_FLAG_OUTPUT && node->type == GGML_TYPE_F32) fill_with_noise(node);
    }
    return GGML_STATUS_SUCCESS;
}

// The copy runs while the GPU is busy, so it delays nothing, like DMA.
static void get_later(ggml_backend_t _, const struct ggml_tensor *tensor, void *data, size_t offset, size_t size) {
    memcpy(data, (const char *)tensor->data + offset, size);
}

// Nothing reads a large tensor, so it only takes its time. Untouched pages cost no RAM.
static void upload(ggml_backend_buffer_t _, struct ggml_tensor *tensor, const void *data, size_t offset, size_t size) {
    if (ggml_nbytes(tensor) < TINY_BYTES) memcpy((char *)tensor->data + offset, data, size);
    else sleep_until(now() + size / UPLOAD_RATE);
}

static void clear(ggml_backend_buffer_t buffer, uint8_t value) {
    char *base = ggml_backend_buffer_get_base(buffer);
    size_t head = MIN(-(uintptr_t)base % PAGE_BYTES, buffer->size);
    size_t pages = value ? 0 : (buffer->size - head) / PAGE_BYTES * PAGE_BYTES;
    memset(base, value, head);
    madvise(base + head, pages, MADV_DONTNEED);
    memset(base + head + pages, value, buffer->size - head - pages);
}

static bool copy(ggml_backend_buffer_t buffer, const struct ggml_tensor *source, struct ggml_tensor *tensor) {
    if (source->buffer->buft != &memory && !ggml_backend_buffer_is_host(source->buffer)) return false;
    upload(buffer, tensor, source->data, 0, ggml_nbytes(source));
    return true;
}

static void adapt(struct ggml_backend_buffer_i *calls) {
    calls->set_tensor = upload, calls->cpy_tensor = copy, calls->clear = clear;
}

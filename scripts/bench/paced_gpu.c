// A GPU for llama.cpp that computes no layers, but takes about as long as an RTX 5090. It shows what the host adds.
// PACED_GPU_SLOWDOWN makes it that many times slower. Its outputs are random numbers, unless it has a script (paced_script.h).
// A process with only tiny weights really computes them, so that a device's trial passes.
#include <math.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <time.h>

#define NAME "Paced"
#define DESCRIPTION "Paced GPU"
#define MEMORY_BYTES (32ull << 30)
#include "emulated_gpu.h"
#include "paced_script.h"

enum { NOISE = 1 << 20, TINY_BYTES = 8 << 20, TINY_CONTEXT = 4096, PAGE_BYTES = 4096, BLOCK = 256, WINDOW = 256, KNOWN_GRAPHS = 256 };
// In bytes, operations or nodes per second. They give llama.cpp's published rates for Qwen3.6-35B-A3B on that GPU.
static const double WEIGHT_RATE = 1500e9, PRODUCT_RATE = 43e12, KV_RATE = 1400e9, ATTENTION_RATE = 150e12;
static const double NODE_RATE = 0.94e6;  // each kernel has a fixed cost, which is most of a decode step
static const double SELECTING_KERNELS = 20;  // assumed for the top-k of each row, in kernels of that fixed cost
static const double BUS_RATE = 25e9, COPY_SECONDS = 8e-6;  // PCIe 4.0 with 16 lanes
// The host's time for each node: to launch its kernel, and to capture it into a CUDA graph instead.
static const double LAUNCH_SECONDS = 2.5e-6, CAPTURE_SECONDS = 4e-6;
static double busy_until;
static float noise[2 * NOISE];

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + 1e-9 * time.tv_nsec;
}

static double setting(const char *variable, double usual) { return getenv(variable) ? atof(getenv(variable)) : usual; }

// CUDA spins. Doing so for a whole prefill chunk would starve the other nodes on a small machine.
static void wait_until(double seconds) {
    double wake = seconds - 0.005;
    struct timespec until = {(time_t)wake, (long)(1e9 * (wake - (time_t)wake))};
    if (now() < wake) prctl(PR_SET_TIMERSLACK, 1);
    while (now() < wake) clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL);
    while (now() < seconds) {}
}

static void synchronize(ggml_backend_t _) { wait_until(busy_until); }

// --- results ---------------------------------------------------------------------------------------------------------

static void fill_with_noise(struct ggml_tensor *node) {
    for (int index = noise[0] ? 2 * NOISE : 0; index < 2 * NOISE; index++)
        for (int term = 0; term < 4; term++) noise[index] += 4.0f * rand() / RAND_MAX - 2;
    for (int64_t row = 0; row < ggml_nrows(node); row++)
        memcpy((float *)node->data + row * node->ne[0], noise + rand() % NOISE, 4 * MIN(node->ne[0], NOISE));
}

static float largest_of(const float *values, int64_t count) {
    float largest = values[0];
    for (int64_t index = 0; index < count; index++) largest = MAX(largest, values[index]);
    return largest;
}

// Selecting among a whole row would take the CPU longer than the GPU's step. So only a window and the script's token count.
static int64_t column_of(const float *values, int64_t count, int64_t row, int place) {
    int64_t start = count / 2 + (int64_t)(1e6 * fabsf(values[0])) % (count / 2 - WINDOW), said = favoured[row];
    return !place && said && said < count && (said < start || said >= start + WINDOW) ? said : start + place;
}

static void find_top(const float *values, int64_t count, int64_t row, int32_t *top, int64_t wanted) {
    for (int index = 0, found = 0; index < WINDOW; index++) {
        int64_t column = column_of(values, count, row, index);
        if (found == wanted && values[column] <= values[top[found - 1]]) continue;
        int64_t place = found < wanted ? found++ : found - 1;
        for (; place && values[top[place - 1]] < values[column]; place--) top[place] = top[place - 1];
        top[place] = column;
    }
}

static void normalise(const float *values, int64_t count, int64_t row, float *results) {
    double sum = 0;
    for (int index = 0; index < WINDOW; index++) sum += expf(values[column_of(values, count, row, index)]);
    for (int index = 0; index < WINDOW; index++) {
        int64_t column = column_of(values, count, row, index);
        results[column] = expf(values[column]) / sum;
    }
}

static void reduce_logits(ggml_backend_t backend, struct ggml_cgraph *graph, int index) {
    struct ggml_tensor *node = graph->nodes[index], *source = node->src[0];
    bool reads_row = node->op == GGML_OP_TOP_K || node->op == GGML_OP_SOFT_MAX || node->op == GGML_OP_POOL_2D;
    if (!reads_row || source->ne[0] < 4 * WINDOW) {
        compute_on_cpu(backend, graph, index, index + 1);
        return;
    }
    for (int64_t row = 0; row < ggml_nrows(node); row++) {
        float *values = (float *)source->data + row * source->ne[0], *results = (float *)node->data + row * node->ne[0];
        if (node->op == GGML_OP_TOP_K) find_top(values, source->ne[0], row, (int32_t *)results, node->ne[0]);
        if (node->op == GGML_OP_SOFT_MAX) normalise(values, source->ne[0], row, results);
        for (int64_t block = 0; node->op == GGML_OP_POOL_2D && block < node->ne[0]; block++)
            results[block] = largest_of(values + block * BLOCK, BLOCK);
    }
}

// --- time ------------------------------------------------------------------------------------------------------------

// The experts that a step reads, as a multiple of those that the file stores. Even routing gives an upper bound.
static double share_of_experts(const struct ggml_tensor *node) {
    double stored = node->src[0]->ne[2], experts = setting("PACED_GPU_EXPERTS", stored);
    return experts * (1 - pow(1 - node->ne[1] / experts, node->ne[2])) / stored;
}

static bool is_computed(const struct ggml_tensor *node) {
    return ggml_nelements(node) && !ggml_op_is_empty(node->op) && node->flags & GGML_TENSOR_FLAG_COMPUTE;
}

// CUDA launches each kernel of a graph that has changed. It captures the graph in its second run, and then replays it.
// Returns the number of equal runs before this one.
static int earlier_runs(const struct ggml_cgraph *graph) {
    static struct { const void *first_node; uint64_t uid, hash; int runs; } known[KNOWN_GRAPHS];
    static int added;
    int place = 0;
    while (place < KNOWN_GRAPHS && known[place].first_node != graph->nodes[0]) place++;
    if (place == KNOWN_GRAPHS) known[place = added++ % KNOWN_GRAPHS] = (typeof(*known)){graph->nodes[0]};
    if (!graph->uid || graph->uid != known[place].uid) {
        uint64_t hash = 0;
        for (int index = 0; index < graph->n_nodes; index++) {
            const struct ggml_tensor *node = graph->nodes[index];
            hash = (hash + node->op + (uintptr_t)node->data) * 0x9E3779B97F4A7C15;
            for (int source = 0; source < GGML_MAX_SRC && node->src[source]; source++)
                hash = (hash + ggml_nelements(node->src[source])) * 0x9E3779B97F4A7C15;
        }
        known[place].runs *= hash == known[place].hash;
        known[place].uid = graph->uid, known[place].hash = hash;
    }
    return known[place].runs++;
}

static enum ggml_status compute(ggml_backend_t backend, struct ggml_cgraph *graph) {
    static bool is_paced;
    double called = now(), bytes = 0, operations = 0, attention = 0, context = 0, nodes = 0;
    int sampling = graph->n_nodes;  // the first node after the logits
    for (int index = 0; index < graph->n_nodes; index++) {
        struct ggml_tensor *node = graph->nodes[index], *first = node->src[0];
        if (!is_computed(node)) continue;
        nodes++;
        if (node->op == GGML_OP_MUL_MAT || node->op == GGML_OP_MUL_MAT_ID) {
            bytes += ggml_nbytes(first) * (node->op == GGML_OP_MUL_MAT ? 1 : share_of_experts(node));
            operations += 2.0 * first->ne[0] * ggml_nelements(node);
            if (!strcmp(node->name, "result_output")) sampling = index + 1;
        } else if (node->op == GGML_OP_TOP_K) {
            nodes += SELECTING_KERNELS * node->ne[1];
        } else if (node->op == GGML_OP_GATED_DELTA_NET) {
            bytes += ggml_nbytes(node->src[5]) + ggml_nbytes(node);
        } else if (node->op == GGML_OP_FLASH_ATTN_EXT) {
            double rows = node->src[3]->ne[0], slices = node->src[3]->ne[3];  // of the mask
            context = rows;
            double keys = rows * slices * node->src[1]->ne[0] * node->src[1]->ne[2];
            attention += MAX(4 * keys / KV_RATE, 4 * ggml_nelements(first) * rows / ATTENTION_RATE);
        }
    }
    is_paced |= bytes >= TINY_BYTES || context >= TINY_CONTEXT;
    if (!is_paced || !nodes) return compute_on_cpu(backend, graph, 0, graph->n_nodes);

    int runs = earlier_runs(graph);
    double launched = called + nodes * (runs == 0 ? LAUNCH_SECONDS : runs == 1 ? CAPTURE_SECONDS : 0);
    double seconds = nodes / NODE_RATE + MAX(bytes / WEIGHT_RATE, operations / PRODUCT_RATE) + attention;
    busy_until = MAX(busy_until, runs == 1 ? launched : called) + setting("PACED_GPU_SLOWDOWN", 1) * seconds;
    busy_until = MAX(busy_until, launched);

    read_script(graph, sampling);
    for (int index = 0; index < graph->n_nodes; index++) {
        struct ggml_tensor *node = graph->nodes[index];
        bool is_read = node->flags & GGML_TENSOR_FLAG_OUTPUT && node->buffer->usage == GGML_BACKEND_BUFFER_USAGE_COMPUTE;
        if (!is_computed(node)) continue;
        if (index >= sampling) reduce_logits(backend, graph, index);
        else if (is_read && node->type == GGML_TYPE_F32) fill_with_noise(node), say_script(node);
    }
    wait_until(launched);
    return GGML_STATUS_SUCCESS;
}

// --- copies ----------------------------------------------------------------------------------------------------------

// Nothing depends on a large tensor, so it only takes its time. Untouched pages cost no RAM.
static void upload(ggml_backend_buffer_t _, struct ggml_tensor *tensor, const void *data, size_t offset, size_t size) {
    double done = now() + COPY_SECONDS + size / BUS_RATE;
    if (ggml_nbytes(tensor) < TINY_BYTES) memcpy((char *)tensor->data + offset, data, size);
    wait_until(done);
}

static void download(ggml_backend_buffer_t _, const struct ggml_tensor *tensor, void *data, size_t offset, size_t size) {
    double done = now() + COPY_SECONDS + size / BUS_RATE;
    memcpy(data, (const char *)tensor->data + offset, size);
    wait_until(done);
}

// The copy follows the graph on the GPU, and does not hold up the host.
static void get_later(ggml_backend_t _, const struct ggml_tensor *tensor, void *data, size_t offset, size_t size) {
    busy_until = MAX(busy_until, now()) + COPY_SECONDS + size / BUS_RATE;
    memcpy(data, (const char *)tensor->data + offset, size);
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
    calls->set_tensor = upload, calls->get_tensor = download, calls->cpy_tensor = copy, calls->clear = clear;
}

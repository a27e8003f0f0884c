// A GPU for llama.cpp that computes with the CPU's kernels, and fails on demand.
// The file named by FAULTY_GPU holds a fault and the number of graphs that each process computes before it: "abort 50".
// The faults of `is_spoilt` give finite results, and only for layers and steps that the trial of a device lacks.
//
// Like a real GPU, it delivers results only when the host waits for them. Until then, their destination holds NaN.
#include <math.h>
#include <stdio.h>
#include <unistd.h>

#define NAME "Faulty"
#define DESCRIPTION "Test GPU"
#define MEMORY_BYTES (4ull << 30)
#include "emulated_gpu.h"

static struct delivery {
    struct delivery *next;
    ggml_backend_t backend;
    void *destination;
    size_t size;
    char data[];
} *deliveries;

static void get_later(ggml_backend_t backend, const struct ggml_tensor *tensor, void *data, size_t offset, size_t size) {
    struct delivery **last = &deliveries;
    while (*last) last = &(*last)->next;
    *last = malloc(sizeof **last + size);
    **last = (struct delivery){NULL, backend, data, size};
    memcpy((*last)->data, (const char *)tensor->data + offset, size);
    memset(data, 0xFF, size);
}

static void synchronize(ggml_backend_t backend) {
    for (struct delivery **place = &deliveries, *each; (each = *place);) {
        if (each->backend != backend) {
            place = &each->next;
            continue;
        }
        memcpy(each->destination, each->data, each->size);
        *place = each->next;
        free(each);
    }
}

static void adapt(struct ggml_backend_buffer_i *_) {}

static bool is_spoilt(const char *fault, const struct ggml_tensor *node) {
    bool is_product = node->op == GGML_OP_MUL_MAT && node->src[0]->op == GGML_OP_NONE;
    if (!strcmp(fault, "experts")) return node->op == GGML_OP_MUL_MAT_ID;
    if (!strcmp(fault, "recurrence")) return node->op == GGML_OP_GATED_DELTA_NET || node->op == GGML_OP_SSM_SCAN;
    if (!strcmp(fault, "heads")) return node->op == GGML_OP_FLASH_ATTN_EXT && node->src[0]->ne[0] > 128;
    if (!strcmp(fault, "type")) return is_product && node->src[0]->type == GGML_TYPE_Q4_1;
    if (!strcmp(fault, "chunks")) return is_product && node->ne[1] > 128;
    if (!strcmp(fault, "batches")) return is_product && node->ne[1] * node->ne[2] > 1 && node->ne[1] * node->ne[2] <= 8;
    return false;
}

// Swaps neighbouring values, as a wrong index does. In a large chunk or a batch, the first tokens stay right.
static void spoil(const char *fault, struct ggml_tensor *node) {
    int64_t first = node->ne[0] * (!strcmp(fault, "chunks") ? 128 : !strcmp(fault, "batches") ? 1 : 0);
    float *values = node->data;
    for (int64_t index = first; index + 1 < ggml_nelements(node); index += 4) {
        float value = values[index];
        values[index] = values[index + 1];
        values[index + 1] = value;
    }
}

static enum ggml_status compute(ggml_backend_t backend, struct ggml_cgraph *graph) {
    static int graphs;
    char fault[16] = "";
    int before = 0;
    FILE *file = fopen(getenv("FAULTY_GPU"), "r");
    if (fscanf(file, "%15s %d", fault, &before) != 2 || graphs++ < before) fault[0] = 0;
    fclose(file);

    if (!strcmp(fault, "abort")) GGML_ABORT("invalid device function");
    if (!strcmp(fault, "full")) GGML_ABORT("out of memory");
    if (!strcmp(fault, "error")) return GGML_STATUS_FAILED;
    if (!strcmp(fault, "logged")) {  // as Metal does
        GGML_LOG_ERROR("ggml_metal_synchronize: error: command buffer 0 failed with status 5\n");
        return GGML_STATUS_SUCCESS;
    }
    if (!strcmp(fault, "hang")) pause();
    for (int index = 0; index < ggml_graph_n_nodes(graph); index++) {
        struct ggml_tensor *node = ggml_graph_node(graph, index);
        if (!strcmp(fault, "wrong") && node->op == GGML_OP_ROPE) ((float *)node->op_params)[5] = 2;  // its base
    }
    int done = 0;
    for (int index = 0; index < ggml_graph_n_nodes(graph); index++) {
        if (!is_spoilt(fault, ggml_graph_node(graph, index))) continue;
        compute_on_cpu(backend, graph, done, index + 1);
        spoil(fault, ggml_graph_node(graph, index));
        done = index + 1;
    }
    enum ggml_status status = compute_on_cpu(backend, graph, done, ggml_graph_n_nodes(graph));
    for (int index = 0; index < ggml_graph_n_nodes(graph) && !strcmp(fault, "nan"); index++) {
        struct ggml_tensor *node = ggml_graph_node(graph, index);
        bool is_result = node->op == GGML_OP_ADD || node->flags & GGML_TENSOR_FLAG_OUTPUT;
        if (is_result && ggml_nelements(node)) *(float *)node->data = NAN;
    }
    return status;
}

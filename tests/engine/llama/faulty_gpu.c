// A GPU for llama.cpp that computes with the CPU's kernels, and fails on demand.
// The file named by FAULTY_GPU holds a fault and the number of graphs that each process computes before it: "abort 50".
// The faults of `is_spoilt` give finite results, and only for layers and steps that the trial of a device lacks.
//
// It computes graphs and delivers results only when the host waits for them. Until then, their destination holds NaN.
// As with CUDA and Metal, a direct read or write of its memory does not wait.
#include <math.h>
#include <stdio.h>
#include <unistd.h>

#define NAME "Faulty"
#define DESCRIPTION "Test GPU"
#define MEMORY_BYTES (4ull << 30)
#include "emulated_gpu.h"

// A node to compute, or a copy to the host. The tensors are copies, because the host may build its next graph meanwhile.
static struct task {
    struct task *next;
    ggml_backend_t backend;
    struct ggml_tensor node, sources[GGML_MAX_SRC];
    char fault[16];
    void *destination;
    size_t offset, size;
} *tasks, **last_task = &tasks;
static void (*free_at_once)(ggml_backend_buffer_t buffer);

static struct task *queue(ggml_backend_t backend, const struct ggml_tensor *node) {
    struct task *task = *last_task = calloc(1, sizeof *task);
    task->backend = backend, task->node = *node, last_task = &task->next;
    for (int index = 0; index < GGML_MAX_SRC; index++)
        if (node->src[index]) task->sources[index] = *node->src[index], task->node.src[index] = &task->sources[index];
    return task;
}

static void get_later(ggml_backend_t backend, const struct ggml_tensor *tensor, void *data, size_t offset, size_t size) {
    struct task *task = queue(backend, tensor);
    task->destination = memset(data, 0xFF, size), task->offset = offset, task->size = size;
}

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

static void run(struct task *task) {
    struct ggml_tensor *node = &task->node;
    if (task->destination) {
        memcpy(task->destination, (char *)node->data + task->offset, task->size);
        return;
    }
    if (!strcmp(task->fault, "wrong") && node->op == GGML_OP_ROPE) ((float *)node->op_params)[5] = 2;  // its base
    compute_on_cpu(task->backend, &(struct ggml_cgraph){.nodes = &node}, 0, 1);
    if (is_spoilt(task->fault, node)) spoil(task->fault, node);
    bool is_result = node->op == GGML_OP_ADD || node->flags & GGML_TENSOR_FLAG_OUTPUT;
    if (!strcmp(task->fault, "nan") && is_result && node->type == GGML_TYPE_F32) *(float *)node->data = NAN;
}

// Each backend has a queue of its own, like a CUDA stream. NULL means all.
static void synchronize(ggml_backend_t backend) {
    for (last_task = &tasks; *last_task;) {
        struct task *task = *last_task;
        if (backend && task->backend != backend) {
            last_task = &task->next;
            continue;
        }
        run(task);
        *last_task = task->next;
        free(task);
    }
}

static void free_when_idle(ggml_backend_buffer_t buffer) {
    synchronize(NULL);
    free_at_once(buffer);
}

static void adapt(struct ggml_backend_buffer_i *calls) {
    if (calls->free_buffer) free_at_once = calls->free_buffer, calls->free_buffer = free_when_idle;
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
    for (int index = 0; index < graph->n_nodes; index++) {
        struct ggml_tensor *node = graph->nodes[index];
        if (ggml_nelements(node) && !ggml_op_is_empty(node->op)) strcpy(queue(backend, node)->fault, fault);
    }
    return GGML_STATUS_SUCCESS;
}

// A GPU for llama.cpp whose memory is RAM. The including file defines NAME, DESCRIPTION and MEMORY_BYTES before it, and
// the functions that are declared here after it.
#include <stdlib.h>
#include <string.h>

#include "ggml-backend-impl.h"
#include "ggml-cpu.h"
#include "ggml-impl.h"

static enum ggml_status compute(ggml_backend_t backend, struct ggml_cgraph *graph);
static void get_later(ggml_backend_t backend, const struct ggml_tensor *tensor, void *data, size_t offset, size_t size);
static void synchronize(ggml_backend_t backend);
static void adapt(struct ggml_backend_buffer_i *calls);  // of a new buffer, which begins as one of the CPU

static struct ggml_backend_reg registry;
static struct ggml_backend_device device;
static struct ggml_backend_buffer_type memory;

static enum ggml_status compute_on_cpu(ggml_backend_t backend, const struct ggml_cgraph *graph, int start, int end) {
    struct ggml_cgraph part = *graph;
    part.nodes += start;
    part.n_nodes = end - start;
    return ggml_backend_graph_compute(backend->context, &part);
}

static const char *backend_name(ggml_backend_t _) { return NAME "0"; }
static const char *memory_name(ggml_backend_buffer_type_t _) { return NAME "0"; }
static const char *device_name(ggml_backend_dev_t _) { return NAME "0"; }
static const char *description(ggml_backend_dev_t _) { return DESCRIPTION; }
static const char *registry_name(ggml_backend_reg_t _) { return NAME; }
static size_t alignment(ggml_backend_buffer_type_t _) { return 64; }
static size_t count(ggml_backend_reg_t _) { return 1; }
static ggml_backend_dev_t device_at(ggml_backend_reg_t _, size_t index) { return &device; }
static enum ggml_backend_dev_type type(ggml_backend_dev_t _) { return GGML_BACKEND_DEVICE_TYPE_GPU; }
static void sizes(ggml_backend_dev_t _, size_t *free, size_t *total) { *free = *total = MEMORY_BYTES; }
static ggml_backend_buffer_type_t memory_of(ggml_backend_dev_t _) { return &memory; }
static bool takes_operation(ggml_backend_dev_t _, const struct ggml_tensor *operation) { return true; }
static bool takes_memory(ggml_backend_dev_t _, ggml_backend_buffer_type_t other) { return other == &memory; }

static void properties(ggml_backend_dev_t _, struct ggml_backend_dev_props *found) {
    *found = (struct ggml_backend_dev_props){.name = device_name(_), .description = description(_), .type = type(_)};
    sizes(_, &found->memory_free, &found->memory_total);
}

static ggml_backend_buffer_t allocate(ggml_backend_buffer_type_t _, size_t size) {
    ggml_backend_buffer_t buffer = ggml_backend_buft_alloc_buffer(ggml_backend_cpu_buffer_type(), size);
    if (!buffer) return NULL;
    buffer->buft = &memory;
    adapt(&buffer->iface);
    return buffer;
}

static void end(ggml_backend_t backend) {
    synchronize(backend);
    ggml_backend_free(backend->context);
    free(backend);
}

static ggml_backend_t start(ggml_backend_dev_t _, const char *parameters) {
    static ggml_guid guid = {1};
    ggml_backend_t backend = malloc(sizeof *backend), cpu = ggml_backend_cpu_init();
    ggml_backend_cpu_set_n_threads(cpu, 1);
    struct ggml_backend_i calls = {
        backend_name, end, .get_tensor_async = get_later, .synchronize = synchronize, .graph_compute = compute};
    *backend = (struct ggml_backend){&guid, calls, &device, cpu};
    return backend;
}

ggml_backend_reg_t ggml_backend_init(void) {
    memory = (struct ggml_backend_buffer_type){
        {.get_name = memory_name, .alloc_buffer = allocate, .get_alignment = alignment}, &device};
    device = (struct ggml_backend_device){
        {device_name, description, sizes, type, properties, start, memory_of,
         .supports_op = takes_operation, .supports_buft = takes_memory}, &registry};
    registry = (struct ggml_backend_reg){GGML_BACKEND_API_VERSION, {registry_name, count, device_at}};
    return &registry;
}

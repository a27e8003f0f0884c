// Makes the logits of paced_gpu.c favour a recorded conversation, so that every server generates the same text.
// PACED_GPU_SCRIPT names a file with two int32 for each position: its token, and an MTP head's draft for it.
#include <stdio.h>

enum { MOST_POSITIONS = 1 << 18, MOST_TOKENS = 1 << 14 };
static int32_t positions[MOST_TOKENS];  // of each token of the running graph
static int32_t favoured[MOST_TOKENS];   // the token of each row of its logits, or 0
// A hidden state begins with this mark and its position, because a head may number its entries in its own way.
static const float MARK = 7.25f, POSITION_SCALE = 1024;

// Call it before any output is written, because an output may reuse the memory of an input.
static void read_script(const struct ggml_cgraph *graph, int end) {
    static int32_t script[MOST_POSITIONS][2];
    static size_t length;
    const char *path = getenv("PACED_GPU_SCRIPT");
    if (path && !length) length = fread(script, sizeof *script, MOST_POSITIONS, fopen(path, "rb"));
    const struct ggml_tensor *rope = NULL, *hidden = NULL, *logits = graph->nodes[end - 1];
    const int32_t *outputs = NULL;
    for (int index = 0; index < end && length; index++) {
        const struct ggml_tensor *node = graph->nodes[index];
        if (node->op == GGML_OP_ROPE) rope = node;
        if (!strncmp(node->name, "mtp_hnorm", 9)) hidden = node->src[0]->src[0];
        if (node->op == GGML_OP_GET_ROWS && strstr(node->src[1]->name, "out_ids")) outputs = node->src[1]->data;
    }
    int64_t tokens = rope ? MIN(rope->ne[2], MOST_TOKENS) : 0;
    for (int64_t index = 0; index < tokens; index++) {
        const float *state = hidden && hidden->op == GGML_OP_NONE ? (float *)hidden->data + index * hidden->ne[0] : NULL;
        positions[index] = state && state[0] == MARK ? state[1] * POSITION_SCALE + 1 : ((int32_t *)rope->src[1]->data)[index];
    }
    for (int64_t row = 0; !strcmp(logits->name, "result_output") && row < MIN(logits->ne[1], MOST_TOKENS); row++) {
        size_t next = tokens ? positions[outputs ? outputs[row] : tokens - logits->ne[1] + row] + 1 : length;
        favoured[row] = next < length ? script[next][hidden != NULL] : 0;
    }
}

static void say_script(struct ggml_tensor *node) {
    for (int64_t row = 0; row < MIN(node->ne[1], MOST_TOKENS); row++) {
        float *values = (float *)node->data + row * node->ne[0];
        if (!strcmp(node->name, "h_nextn")) values[0] = MARK, values[1] = positions[row] / POSITION_SCALE;
        if (!strcmp(node->name, "result_output") && favoured[row] && favoured[row] < node->ne[0]) values[favoured[row]] = 60;
    }
}

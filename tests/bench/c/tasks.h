/* The CPU time and context switches of threads, from /proc/PID/task/TID/schedstat. Unlike those in `stat`, its times are in nanoseconds. */
#pragma once
#include <err.h>
#include <glob.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct task {
    int pid;
    int tid;
    unsigned long cpu_ns;
    unsigned long switches;
};

struct tasks {
    size_t count;
    struct task *list;
};

/* Reads the threads of all processes whose ID matches the glob `pids`. A thread that exits meanwhile is left out. */
static struct tasks read_tasks(const char *pids) {
    char pattern[64];
    snprintf(pattern, sizeof pattern, "/proc/%s/task/*", pids);
    glob_t dirs = {0};
    glob(pattern, GLOB_NOSORT, NULL, &dirs);
    struct tasks tasks = {.list = calloc(dirs.gl_pathc + 1, sizeof(struct task))};
    if (!tasks.list) err(1, "calloc");
    for (size_t i = 0; i < dirs.gl_pathc; i++) {
        char path[64];
        snprintf(path, sizeof path, "%s/schedstat", dirs.gl_pathv[i]);
        FILE *file = fopen(path, "r");
        if (!file) continue;
        struct task *task = &tasks.list[tasks.count];
        sscanf(path, "/proc/%d/task/%d", &task->pid, &task->tid);
        if (fscanf(file, "%lu %*u %lu", &task->cpu_ns, &task->switches) == 2) tasks.count++;
        fclose(file);
    }
    globfree(&dirs);
    return tasks;
}

static void print_task_name(int tid) {
    char path[64];
    char name[64] = "";
    snprintf(path, sizeof path, "/proc/%d/comm", tid);
    FILE *file = fopen(path, "r");
    if (!file) return;
    if (fgets(name, sizeof name, file)) printf("%.*s", (int)strcspn(name, "\"\\\n"), name);
    fclose(file);
}

/* Prints a JSON array with the threads that have run between the two readings. */
static void print_task_usage(struct tasks before, struct tasks after) {
    const char *separator = "";
    printf("[");
    for (size_t i = 0; i < after.count; i++) {
        struct task used = after.list[i];
        for (size_t j = 0; j < before.count; j++) {
            if (before.list[j].tid != used.tid) continue;
            used.cpu_ns -= before.list[j].cpu_ns;
            used.switches -= before.list[j].switches;
        }
        if (!used.cpu_ns) continue;
        printf("%s{\"pid\":%d,\"cpu_ns\":%lu,\"switches\":%lu,\"name\":\"", separator, used.pid, used.cpu_ns, used.switches);
        print_task_name(used.tid);
        printf("\"}");
        separator = ",";
    }
    printf("]");
}

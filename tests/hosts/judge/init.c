// The only process of the judging guest. It examines its two disks, its TPM and its UEFI variables, and then keeps writing a counter.
// tests/src/judge.rs is the other end of its serial console.
//
// Each disk has the files "name", "secret" and "records0". Record N is written to slot N % SLOTS of the first disk and flushed, and then
// to the second disk. At any one instant, each disk thus has an unbroken series, and the first is at most one record ahead.
//
// Invariants:
// - The reported counter has been flushed to both disks.
// - The guest stores a secret only on request, so it never repairs a blank TPM or blank variables.
// - After a fault, it stops counting, so that the next boot finds the same fault.
#define _GNU_SOURCE
#include <endian.h>
#include <fcntl.h>
#include <glob.h>
#include <linux/fs.h>
#include <poll.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/reboot.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <termios.h>
#include <unistd.h>

#define DISKS 2
#define SLOTS 512
// Each slot has a qcow2 cluster to itself. Otherwise, copy-on-write would carry its neighbors into an overlay, and hide a changed base.
#define SLOT_BYTES 65536
#define RECORD_BYTES 4096
#define RECORD_WORDS (RECORD_BYTES / sizeof(uint64_t))
#define TORN UINT64_MAX
#define WORD_BYTES 64
#define TICK_MS 200

#define UEFI_VARIABLE "/sys/firmware/efi/efivars/LunaSecret-6c756e61-6a75-4467-a500-000000000001"
// NON_VOLATILE | BOOTSERVICE_ACCESS | RUNTIME_ACCESS
#define UEFI_ATTRIBUTES 7

#define TPM_ST_SESSIONS 0x8002
#define TPM_CC_NV_DefineSpace 0x12a
#define TPM_CC_NV_Write 0x137
#define TPM_CC_NV_Read 0x14e
#define TPM_RH_OWNER 0x40000001
#define TPM_RS_PW 0x40000009
#define TPM_ALG_SHA256 0xb
#define TPMA_NV_OWNERWRITE 0x2
#define TPMA_NV_OWNERREAD 0x20000
#define NV_INDEX 0x01500016

struct disk {
    const char *device;
    const char *directory;
    char name[WORD_BYTES];
    char secret[WORD_BYTES];
    int records;
    uint64_t newest;
};

struct uefi_variable {
    uint32_t attributes;
    char secret[WORD_BYTES];
};

struct tpm_message {
    uint8_t bytes[256];
    size_t length;
};

static struct disk disks[DISKS] = {{.device = "/dev/vda", .directory = "/a"}, {.device = "/dev/vdb", .directory = "/b"}};
static uint64_t record[RECORD_WORDS] __attribute__((aligned(RECORD_BYTES)));
static char faults[256];
static char request[WORD_BYTES];
static char uuid[WORD_BYTES];
static char boot_id[WORD_BYTES];
static char tpm_secret[WORD_BYTES];
static char attached_secret[WORD_BYTES];
static struct uefi_variable variable;
static uint64_t counter_at_boot;
static uint64_t counter;

static bool require(bool holds, const char *fault)
{
    if (!holds && !strstr(faults, fault))
        sprintf(faults + strlen(faults), "%s%s", *faults ? "," : "", fault);
    return holds;
}

static int open_in(const char *directory, const char *name, int flags)
{
    char path[128];
    snprintf(path, sizeof path, "%s/%s", directory, name);
    return open(path, flags);
}

// A file that cannot be read yields an empty word.
static void read_word(const char *directory, const char *name, char *word)
{
    int file = open_in(directory, name, O_RDONLY);
    memset(word, 0, WORD_BYTES);
    if (read(file, word, WORD_BYTES - 1) > 0)
        word[strcspn(word, " \n")] = 0;
    close(file);
}

static void put(struct tpm_message *message, uint32_t value, int bytes)
{
    while (bytes--)
        message->bytes[message->length++] = value >> 8 * bytes;
}

// Begins a command that the owner authorizes with an empty password.
static struct tpm_message tpm_command(uint32_t code)
{
    struct tpm_message message = {0};
    put(&message, TPM_ST_SESSIONS, 2);
    put(&message, 0, 4); // commandSize
    put(&message, code, 4);
    put(&message, TPM_RH_OWNER, 4);
    if (code != TPM_CC_NV_DefineSpace)
        put(&message, NV_INDEX, 4);
    put(&message, 9, 4); // authorizationSize
    put(&message, TPM_RS_PW, 4);
    put(&message, 0, 2); // nonce
    put(&message, 0, 1); // sessionAttributes
    put(&message, 0, 2); // hmac
    return message;
}

// Replaces a command with its response, and returns whether it has succeeded.
static bool tpm_exchange(struct tpm_message *message)
{
    uint32_t size = htobe32(message->length);
    memcpy(message->bytes + 2, &size, sizeof size);
    int tpm = open("/dev/tpm0", O_RDWR);
    bool has_response = write(tpm, message->bytes, message->length) > 0 && read(tpm, message->bytes, sizeof message->bytes) >= 10;
    close(tpm);
    return has_response && !memcmp(message->bytes + 6, "\0\0\0\0", 4);
}

static bool store_in_tpm(const char *secret)
{
    struct tpm_message message = tpm_command(TPM_CC_NV_DefineSpace);
    put(&message, 0, 2);  // auth
    put(&message, 14, 2); // the size of TPMS_NV_PUBLIC
    put(&message, NV_INDEX, 4);
    put(&message, TPM_ALG_SHA256, 2);
    put(&message, TPMA_NV_OWNERWRITE | TPMA_NV_OWNERREAD, 4);
    put(&message, 0, 2); // authPolicy
    put(&message, WORD_BYTES, 2);
    // This fails harmlessly if the index exists.
    tpm_exchange(&message);

    message = tpm_command(TPM_CC_NV_Write);
    put(&message, WORD_BYTES, 2);
    for (int i = 0; i < WORD_BYTES; i++)
        put(&message, secret[i], 1);
    put(&message, 0, 2); // offset
    return tpm_exchange(&message);
}

static bool store_in_uefi(const char *secret)
{
    // efivarfs makes the variables that it does not know immutable.
    int no_flags = 0;
    int file = open(UEFI_VARIABLE, O_RDONLY);
    ioctl(file, FS_IOC_SETFLAGS, &no_flags);
    close(file);

    struct uefi_variable changed = {.attributes = UEFI_ATTRIBUTES};
    memcpy(changed.secret, secret, WORD_BYTES);
    file = open(UEFI_VARIABLE, O_WRONLY | O_CREAT, 0600);
    bool is_stored = write(file, &changed, sizeof changed) == sizeof changed;
    close(file);
    return is_stored;
}

static void read_secrets(void)
{
    for (int i = 0; i < DISKS; i++)
        read_word(disks[i].directory, "secret", disks[i].secret);

    struct tpm_message message = tpm_command(TPM_CC_NV_Read);
    put(&message, WORD_BYTES, 2);
    put(&message, 0, 2); // offset
    // The data follows the header, parameterSize, and its own size.
    if (tpm_exchange(&message))
        memcpy(tpm_secret, message.bytes + 16, WORD_BYTES - 1);

    int file = open(UEFI_VARIABLE, O_RDONLY);
    if (read(file, &variable, sizeof variable) != sizeof variable)
        *variable.secret = 0;
    close(file);
}

static void change_secrets(const char *secret)
{
    require(store_in_tpm(secret) && store_in_uefi(secret), "io-error");
    for (int i = 0; i < DISKS; i++) {
        int file = open_in(disks[i].directory, "secret", O_WRONLY | O_SYNC);
        require(write(file, secret, WORD_BYTES) == WORD_BYTES, "io-error");
        close(file);
    }
    read_secrets();
}

// The number of the record in the slot of record N, or 0 if the slot is empty.
static uint64_t read_slot(const struct disk *disk, uint64_t n)
{
    memset(record, 0, sizeof record);
    require(pread(disk->records, record, sizeof record, n % SLOTS * SLOT_BYTES) == sizeof record, "io-error");
    return memcmp(record, record + 1, sizeof record - sizeof *record) ? TORN : *record;
}

static void examine_records(struct disk *disk)
{
    uint64_t found[SLOTS];
    for (int slot = 0; slot < SLOTS; slot++) {
        found[slot] = read_slot(disk, slot);
        if (found[slot] != TORN && found[slot] > disk->newest)
            disk->newest = found[slot];
    }
    // The oldest slot is left out, because a crash may have torn the write to it.
    for (uint64_t age = 0; age < SLOTS - 1 && age < disk->newest; age++)
        require(found[(disk->newest - age) % SLOTS] == disk->newest - age, "lost-record");
}

static bool passes_fsck(const char *device)
{
    int status;
    pid_t child = fork();
    if (child == 0) {
        execl("/e2fsck", "e2fsck", "-fn", device, NULL);
        _exit(127);
    }
    return waitpid(child, &status, 0) == child && status == 0;
}

static void examine_disk(struct disk *disk)
{
    if (!require(access(disk->device, F_OK) == 0, "missing-disk"))
        return;
    // Even a read-only mount replays the journal.
    if (!require(mount(disk->device, disk->directory, "ext4", MS_RDONLY, "") == 0, "damaged-file-system"))
        return;
    read_word(disk->directory, "name", disk->name);
    if (!require(passes_fsck(disk->device), "damaged-file-system"))
        return;
    require(mount(NULL, disk->directory, NULL, MS_REMOUNT | MS_NOATIME, "") == 0, "io-error");
    disk->records = open_in(disk->directory, "records0", O_RDWR | O_DIRECT);
    examine_records(disk);
}

static void examine(void)
{
    for (int i = 0; i < DISKS; i++)
        examine_disk(&disks[i]);
    read_secrets();
    counter_at_boot = disks[1].newest;
    counter = counter_at_boot;
    if (!*faults && require(!strcmp(disks[0].name, disks[1].name), "foreign-disk"))
        require(disks[0].newest - counter <= 1 && !strcmp(disks[0].secret, disks[1].secret), "mixed-instants");
}

static void count(void)
{
    // Saved memory that is resumed on other disks does not pass through a boot.
    for (int i = 0; i < DISKS && !*faults; i++)
        require(read_slot(&disks[i], counter) == counter, "disk-differs-from-memory");
    for (size_t word = 0; word < RECORD_WORDS; word++)
        record[word] = counter + 1;
    for (int i = 0; i < DISKS && !*faults; i++) {
        ssize_t written = pwrite(disks[i].records, record, sizeof record, (counter + 1) % SLOTS * SLOT_BYTES);
        // Unlike fdatasync, this commits the new mtime, so the journal is always in use.
        require(written == sizeof record && fsync(disks[i].records) == 0, "io-error");
    }
    if (!*faults)
        counter++;
}

// The third disk is read-only, so its journal cannot be replayed. That is harmless, because the secret is overwritten in place.
static void read_attached_disk(void)
{
    while (access("/dev/vdc", F_OK) != 0)
        usleep(TICK_MS * 1000);
    require(mount("/dev/vdc", "/c", "ext4", MS_RDONLY, "noload") == 0, "damaged-file-system");
    read_word("/c", "secret", attached_secret);
    umount("/c");
}

// A request is a line with an ID, a command, and perhaps an argument. All later reports repeat the ID.
static void serve_request(void)
{
    char line[256] = {0};
    char command[WORD_BYTES] = {0};
    char argument[WORD_BYTES] = {0};
    if (read(STDIN_FILENO, line, sizeof line - 1) <= 0 || sscanf(line, "%63s %63s %63s", request, command, argument) < 2)
        return;
    if (!strcmp(command, "change-secrets"))
        change_secrets(argument);
    else if (!strcmp(command, "read-attached-disk"))
        read_attached_disk();
}

static void start_system(void)
{
    glob_t modules = {0};
    glob("/modules/*", 0, NULL, &modules);
    for (size_t i = 0; i < modules.gl_pathc; i++)
        if (syscall(SYS_finit_module, open(modules.gl_pathv[i], O_RDONLY | O_CLOEXEC), "", 0) != 0)
            perror(modules.gl_pathv[i]);
    mount("dev", "/dev", "devtmpfs", 0, "");
    mount("proc", "/proc", "proc", 0, "");
    mount("sys", "/sys", "sysfs", 0, "");
    mount("efivars", "/sys/firmware/efi/efivars", "efivarfs", 0, "");
    read_word("/sys/class/dmi/id", "product_uuid", uuid);
    read_word("/proc/sys/kernel/random", "boot_id", boot_id);

    struct termios console;
    tcgetattr(STDIN_FILENO, &console);
    console.c_lflag &= ~ECHO;
    tcsetattr(STDIN_FILENO, TCSAFLUSH, &console);
}

static void obey_power_button(void)
{
    FILE *file = fopen("/sys/firmware/acpi/interrupts/ff_pwr_btn", "r");
    unsigned presses = 0;
    if (!file)
        return;
    if (fscanf(file, "%u", &presses) == 1 && presses > 0)
        reboot(RB_POWER_OFF);
    fclose(file);
}

int main(void)
{
    start_system();
    examine();
    for (;;) {
        obey_power_button();
        count();
        printf("judge: request=%s name=%s uuid=%s boot=%s found=%lu counter=%lu secret=%s tpm=%s uefi=%s attached=%s faults=%s end\n",
               request, disks[0].name, uuid, boot_id, counter_at_boot, counter, disks[0].secret, tpm_secret, variable.secret,
               attached_secret, faults);
        struct pollfd console = {.fd = STDIN_FILENO, .events = POLLIN};
        if (poll(&console, 1, TICK_MS) > 0)
            serve_request();
    }
}

# A guest in the boot sector of its disk. Twice a second, it appends a letter to a journal in the sectors 1 to 64: "a" during its first boot,
# "b" during the second, and so on. A lost write or an unexpected boot thus shows in the journal.
#
# The BIOS does not negotiate flushes with a virtio disk, so QEMU flushes each write before it completes.

        .set    JOURNAL, 0x8000
        .set    TICKS_PER_LETTER, 9
        .set    PM1_STATUS, 0x600               # the ACPI registers of a q35 machine
        .set    PM1_ENABLE, 0x602
        .set    PM1_CONTROL, 0x604
        .set    POWER_BUTTON, 0x100
        .set    SOFT_OFF, 0x2000

        .code16
        .globl _start
_start: xorw    %ax, %ax
        movw    %ax, %ds
        movw    %ax, %ss
        movw    $0x7c00, %sp
        movb    %dl, drive
        sti
        movw    $PM1_ENABLE, %dx
        movw    $POWER_BUTTON, %ax
        outw    %ax, %dx

        movw    $0x4200, %ax                    # read the whole journal
        call    transfer
        jc      power_off
        movw    $JOURNAL, %di                   # %di is the end of the journal, and %bl the letter of this boot
        movb    $'a', %bl
scan:   cmpb    $0, (%di)
        je      pause
        movb    (%di), %bl
        incb    %bl
        incw    %di
        jmp     scan

pause:  movw    $TICKS_PER_LETTER, %cx
tick:   hlt
        loop    tick
        movw    $PM1_STATUS, %dx
        inw     %dx, %ax
        testw   $POWER_BUTTON, %ax
        jnz     power_off

        movb    %bl, (%di)
        movw    %di, %ax
        andw    $~511, %ax
        movw    %ax, address
        shrw    $9, %ax
        subw    $JOURNAL / 512 - 1, %ax
        movw    %ax, sector
        movw    $1, count
        movw    $0x4300, %ax                    # write the sector with the new letter
        call    transfer
        jc      power_off                       # an I/O error must not go unnoticed
        incw    %di
        jnz     pause

power_off:
        movw    $PM1_CONTROL, %dx
        movw    $SOFT_OFF, %ax
        outw    %ax, %dx
        jmp     power_off

transfer:
        movb    drive, %dl
        movw    $packet, %si
        int     $0x13
        ret

drive:  .byte   0
packet: .byte   16, 0
count:  .word   64
address:
        .word   JOURNAL, 0
sector: .quad   1

        .org    510
        .word   0xaa55

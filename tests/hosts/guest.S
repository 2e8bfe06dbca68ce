# A guest without an operating system, in the boot sector of its disk. It counts its boots in block 1. Then it writes the blocks 2, 3, 4 ..., each
# 4 KiB long and full of its own number, 18 times a second. After a boot it continues behind the last block that is there.

        .code16
        .globl _start
_start: xorw    %ax, %ax
        movw    %ax, %ds
        movw    %ax, %es
        movw    %ax, %ss
        movw    $0x7c00, %sp
        movb    %dl, drive              # the BIOS passes the number of the disk
        cld
        sti
        movl    $1, %ebx                # number of the block
        movb    $0x42, %ah
        call    block                   # the number of boots is in each word of block 1
        movl    buffer, %eax
        incl    %eax
        call    fill
        movb    $0x43, %ah
        call    block
next:   incl    %ebx                    # skip what is written
        movb    $0x42, %ah
        call    block
        cmpl    %ebx, buffer + 4092     # the BIOS writes sector by sector, so a failure can tear the last block
        je      next
write:  movl    %ebx, %eax
        call    fill
retry:  hlt                             # until the next tick of the clock
        movb    $0x43, %ah
        call    block
        jc      retry
        incl    %ebx
        jmp     write

fill:   movw    $buffer, %di            # fills the buffer with %eax
        movw    $1024, %cx
        rep     stosl
        ret

block:  movl    %ebx, %edx              # reads (%ah 0x42) or writes (0x43) block %ebx
        shll    $3, %edx
        movl    %edx, sector
        movw    $8, packet + 2          # the BIOS clears the count after an error
        movb    drive, %dl
        movb    $0, %al
        movw    $packet, %si
        int     $0x13
        ret

drive:  .byte   0
packet: .byte   16, 0
        .word   8                       # sectors
        .word   buffer, 0               # offset and segment
sector: .long   0, 0

        .org    510
        .word   0xaa55
        .set    buffer, 0x8000

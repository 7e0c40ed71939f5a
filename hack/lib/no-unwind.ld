/* Removes the unwind tables from a program that aborts on panic. `INSERT` adds this to the linker's default script (see -T in
   ld(1)). */
SECTIONS { /DISCARD/ : { *(.eh_frame) *(.eh_frame_hdr) } } INSERT BEFORE .init;

"""How many applications fit on a card in QEMU."""

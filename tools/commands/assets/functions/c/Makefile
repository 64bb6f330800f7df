CLANG ?= clang
WASM_FLAGS = --target=wasm32 -std=c2x -O2 -ffreestanding -nostdlib -mbulk-memory -Wall -Wextra \
	-Wl,--no-entry,--strip-all,--stack-first,-z,stack-size=65536

function.wasm: $(wildcard *.c *.h) Makefile
	$(CLANG) $(WASM_FLAGS) -o $@ $(wildcard *.c)

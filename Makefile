# Each target sets up .venv by itself; a second run starts at once.
PYTHON ?= $(or $(shell command -v python$$(cat .python-version)),python3)
BIN := .venv/bin
.DEFAULT_GOAL := help
# Without bytecode each of the many processes that tests start would compile all that it imports.
unexport PYTHONDONTWRITEBYTECODE

help:  ## this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 20

$(BIN)/pip:
	$(PYTHON) -m venv .venv
	$(BIN)/pip install --quiet --upgrade pip  # an old one takes twice as long for the rest

.venv/demo: pyproject.toml constraints.txt | $(BIN)/pip
	$(BIN)/pip install --quiet --no-compile -c constraints.txt -e '.[cli,transformers]'
	touch $@

.venv/ready: pyproject.toml constraints.txt | $(BIN)/pip
	$(BIN)/pip install --quiet --no-compile -c constraints.txt -e '.[dev]'  # most modules are never imported
	touch $@

.venv/docs: .venv/ready
	$(BIN)/pip install --quiet -c constraints.txt -e '.[docs]'
	touch $@

setup: .venv/ready  ## install everything into .venv

# The second demo runs even if the first fails, and either failure fails the target. Ctrl-C ends both.
demo: .venv/demo  ## fine-tune pretrained MiniLM with and without Wavelet, then show the waves on two ranks
	trap 'exit 130' INT; $(BIN)/wavelet bench --demo; first=$$?; $(BIN)/wavelet bench --demo-waves && exit $$first

# Three tests at a time, because some wait more than they compute. CI's log keeps the durations of the slowest.
PYTEST_OPTIONS := --numprocesses 3 --dist load --maxschedchunk 1 --durations 20

test: .venv/ready  ## the first tier: the main mechanisms and nearly every guard once, in about five minutes
	$(BIN)/pytest $(PYTEST_OPTIONS) --tier=first

test-second-tier: .venv/ready  ## the other tests of CI
	$(BIN)/pytest $(PYTEST_OPTIONS) --tier=second

test-all: test-quantized  ## both tiers, and the remaining model families, seeds and rank combinations
	$(BIN)/pytest $(PYTEST_OPTIONS)

durations: .venv/ready  ## renew the recorded durations of the tests, on two idle cores: [TIERS="first second"]
	for tier in $(or $(TIERS),first); do $(BIN)/pytest $(PYTEST_OPTIONS) --tier=$$tier --record-durations || exit; done
	$(BIN)/pytest tests/tiers/test_limit.py

# They have a folder of their own, since transformers and peft would import them in every process of the other tests.
.venv/quantized: .venv/ready
	$(BIN)/pip install --quiet --no-deps --upgrade --target $@ bitsandbytes==0.51.0 torchao==0.18.0
	touch $@

.PHONY: test-quantized
test-quantized: .venv/quantized  ## skipping in the layers of bitsandbytes and torchao
	PYTHONPATH=$< HF_HUB_OFFLINE=1 $(BIN)/pytest tests/tape/test_libraries.py

.PHONY: mutants
mutants: .venv/ready  ## disable each guard of the gradient in turn, and require that its test fails
	$(BIN)/python -m tests.mutants

.PHONY: mutants-sample
mutants-sample: .venv/ready  ## the twelve mutants that CI runs, drawn with a fixed seed
	$(BIN)/python -m tests.mutants --sample 12 --seed 0

# Python is not built with the sanitizers, so their runtime is preloaded. It finds leaks in Python and torch themselves.
SANITIZED_PYTEST = CXX="g++ -g1 -fsanitize=address,undefined -fno-sanitize-recover=all" ASAN_OPTIONS=detect_leaks=0 \
	LD_PRELOAD="$$(g++ -print-file-name=libasan.so) $$(g++ -print-file-name=libstdc++.so)" \
	$(BIN)/python -m pytest --capture=sys
KERNEL_TESTS := $(patsubst %,tests/devices/test_%.py,attention products split_products convolutional)

.PHONY: sanitizers
sanitizers: .venv/ready  ## the C++ kernels' tests under AddressSanitizer and UBSan; needs g++
	$(SANITIZED_PYTEST) $(KERNEL_TESTS) -k "not portable and not zig"

.PHONY: sanitizers-sample
sanitizers-sample: .venv/ready  ## those that CI runs: each kernel on many shapes, with this processor's instructions
	$(SANITIZED_PYTEST) -p tests.devices.sanitized --tier=both $(KERNEL_TESTS)

PLATFORMS ?= linux-x86_64 linux-arm64 windows-x86_64 macos-arm64

.PHONY: wheels
wheels: | $(BIN)/pip  ## a wheel with the compiled kernels for each platform, in dist/
	rm -rf build  # from which setuptools would take files that no longer exist
	for name in $(PLATFORMS); do $(BIN)/pip wheel --quiet --no-deps --wheel-dir dist -C platform=$$name . || exit; done

PLATFORM_TESTS ?= @tests/platforms/selection.txt
MINUTES ?= 45

.PHONY: test-windows test-arm test-installations
test-windows: .venv/ready  ## a part of the tests with the wheel for Windows, under Wine
test-arm: .venv/ready  ## the same for Arm Linux, under QEMU
test-windows test-arm: test-%:
	bash tests/platforms/$*.sh .venv/$*
	timeout --foreground $(MINUTES)m .venv/$*/bin/python -m pytest $(PLATFORM_TESTS) </dev/null

test-installations: .venv/ready  ## a wheel, a source distribution and a git URL, with and without a compiler
	$(BIN)/python -m tests.platforms.installations

.PHONY: test-upstream
test-upstream: .venv/ready  ## other projects' own tests with Wavelet: [LIGHTNING=DIR] [TRL=DIR] [SENTENCE_TRANSFORMERS=DIR]
	$(BIN)/python -m tests.upstream --lightning="$(LIGHTNING)" --trl="$(TRL)" \
		--sentence-transformers="$(SENTENCE_TRANSFORMERS)" $(UPSTREAM_OPTIONS)

TORCH_VERSIONS ?= 2.13.0
VERSION_TESTS ?= tests/compat tests/checkpoints tests/exchange tests/exact_waves tests/engine tests/waves tests/tape tests/_utils

torch-versions: $(TORCH_VERSIONS:%=test-torch-%)  ## the core tests on the oldest torch that we allow (gigabytes)

test-torch-%:
	$(PYTHON) -m venv .venv/torch-$*
	.venv/torch-$*/bin/pip install --quiet --no-compile 'torch==$*' -e '.[dev]'
	.venv/torch-$*/bin/pytest $(PYTEST_OPTIONS) --tier=both $(VERSION_TESTS)

# The minimums are read from pyproject.toml, so pip fails if two extras name different ones for a library.
LOWEST_VERSIONS = $(shell grep -oE '"(transformers|accelerate|peft|lightning)>=[0-9.]+"' pyproject.toml | sed 's/>=/==/')

lowest-versions:  ## the tests of integrations and fine-tuning on the oldest transformers, accelerate, peft and lightning that we allow
	$(PYTHON) -m venv .venv/lowest
	.venv/lowest/bin/pip install --quiet --no-compile $(shell grep -om1 '^torch==[0-9.]*' constraints.txt) $(LOWEST_VERSIONS) \
		hypothesis ipython pytest pytest-timeout schedulefree -e '.[pretrained,lightning,accelerate]'
	.venv/lowest/bin/pytest -rs tests/integrations tests/tools/cli/test_pretrained_models.py \
		tests/tools/cli/test_fine_tuning_forms.py

test-ray:  ## examples/ray_train.py on real Ray with two local workers, against torchrun
	$(PYTHON) -m venv .venv/ray
	.venv/ray/bin/pip install --quiet --no-compile -c constraints.txt 'ray[train]' -e .
	.venv/ray/bin/python tests/exchange/real_ray.py

check: .venv/ready  ## style and strict types
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	MYPY_NUM_WORKERS=2 $(BIN)/mypy

bench: .venv/ready  ## the five small jobs against the plain loops
	$(BIN)/wavelet bench char-lstm char-gpt digits-cnn digits-mobile mlp-small-ops

bench-all: .venv/ready  ## the benchmarks page, resuming: DATA=DIR [SECTIONS="text images"] [AGAIN=1]; without DATA, a list
	$(BIN)/python benchmarks/sections.py "$(DATA)" $(SECTIONS) $(if $(AGAIN),--again)

bench-pretrained: .venv/ready  ## the eleven pretrained jobs; DATA is the folder with their two data files
	$(BIN)/wavelet bench pretrained --data "$(DATA)"

bench-asynchronous: .venv/ready  ## speed and loss of the asynchronous rules on MiniLM; DATA as above
	$(BIN)/python benchmarks/sections.py "$(DATA)" asynchronous --again

docs: .venv/docs  ## build the documentation into site/
	$(BIN)/mkdocs build --strict

.PHONY: docs-serve
docs-serve: .venv/docs  ## serve the documentation on this machine, where its search works
	$(BIN)/mkdocs serve

.PHONY: help setup demo test test-second-tier test-all durations torch-versions lowest-versions test-ray check bench bench-all bench-pretrained bench-asynchronous docs

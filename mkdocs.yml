site_name: Wavelet
site_description: Train a PyTorch model faster and in less memory, with the plain loop's results.
docs_dir: docs
site_dir: site
strict: true
use_directory_urls: false # or benchmarks/README.md would overwrite the page of docs/benchmarks.md

nav:
- Getting started:
  - Overview: README.md
  - Installation: installation.md
  - Scripts without edits: launcher.md
  - What your script gains: compare.md
  - One line in your loop: optimize.md
- Guides:
  - Training loop: guide.md
  - Examples: examples/README.md
  - The guarantee: guarantee.md
  - Alternatives: alternatives.md
  - Fine-tuning without code: fine-tuning.md
  - Evaluation: evaluation.md
  - Images: images.md
  - Trainers: trainers.md
  - Saving and resuming: checkpoints.md
  - Memory budgets: memory.md
  - GPUs: gpus.md
  - Exact waves: waves.md
  - Distributed training: ranks.md
  - The paper: paper.md
  - Troubleshooting: troubleshooting.md
- Reference:
  - Schedules: schedules.md
  - Skipping tokens: skipping.md
  - Programs: programs.md
  - Command line: jobs.md
  - API reference: api.md
  - Benchmarks: benchmarks.md
  - Platforms: platforms.md
  - Processors with bf16 units: processors.md
  - Glossary: glossary.md
- Research methods (experimental):
  - Index of the papers: papers.md
  - Slow networks: strategies.md
  - Another update for a script: script-updates.md
  - Asynchronous rules: update-rules.md
- Releases:
  - Changelog: CHANGELOG.md
  - Upgrading: upgrading.md
- Internals:
  - How it works: how-it-works.md
  - Design: design.md
  - Terms of the source: terms.md
  - Contributing: CONTRIBUTING.md

theme:
  name: material
  font: false # no fonts from elsewhere: the site works without a network
  features:
    - navigation.footer
    - navigation.sections
    - navigation.top
    - content.code.copy
    - toc.follow
    - toc.integrate # leaves the width of a second sidebar to code and tables
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
      accent: orange
      toggle:
        icon: material/weather-night
        name: Dark
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
      accent: orange
      toggle:
        icon: material/weather-sunny
        name: Light

extra_css:
  - wavelet.css

exclude_docs: |
  outside.py
  /pictures/*.py
  __pycache__/

not_in_nav: |
  /benchmarks/

hooks:
  - docs/outside.py

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_style: google
            docstring_section_style: list
            heading_level: 3
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            signature_crossrefs: false
            show_source: false
            show_symbol_type_heading: true
            merge_init_into_class: false

markdown_extensions:
  - admonition
  - tables
  - attr_list
  - md_in_html
  - toc:
      permalink: true
  - pymdownx.superfences
  - pymdownx.highlight

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

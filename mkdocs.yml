site_name: Wavelet
site_description: Train a PyTorch model in two waves of batches, half a step apart.
docs_dir: docs
site_dir: site
strict: true

nav:
  - Start: index.md
  - In ten minutes: tutorial.md
  - Concepts: concepts.md
  - Update rules: update-rules.md
  - Memory: memory.md
  - Your own loop: your-own-loop.md
  - Texts of unlike lengths: lengths.md
  - Trainer, Lightning, Accelerate: trainers.md
  - Does it work with my model?: models.md
  - Several ranks: ranks.md
  - Agree less often: strategies.md
  - Write a strategy: own-strategy.md
  - Saving and resuming: saving.md
  - Jobs and command line: jobs.md
  - Which strategy for my network?: which-strategy.md
  - Simulate a cluster: simulate.md
  - Devices: devices.md
  - How it works: how-it-works.md
  - Upgrading, platforms and limits: upgrading.md
  - FAQ: faq.md
  - API reference: api.md
  - Benchmarks: benchmarks.md

theme:
  name: material
  font: false # no fonts from elsewhere: the site works without a network
  features:
    - navigation.footer
    - navigation.top
    - content.code.copy
    - toc.follow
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

site_name: totalorder
site_description: One order across Kafka topics and partitions
site_dir: build/site
use_directory_urls: false  # the site also works when opened from disk
exclude_docs: __pycache__/

# Every warning fails the build, including broken links and anchors.
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

extra_css:
  - site.css

hooks:
  - scripts/docs_navigation.py

theme:
  name: material
  font: false  # use system fonts instead of a CDN
  features:
    - content.code.copy
    - navigation.indexes
    - navigation.top
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
      toc_depth: 3

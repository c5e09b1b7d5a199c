# The website that bin/docs builds. The navigation follows docs/README.md; see docs/.site/hooks.py.
site_name: relay
site_description: The manual of relay, a real-time messaging server.
site_dir: build/site
dev_addr: 127.0.0.1:8001
use_directory_urls: false
hooks: [docs/.site/hooks.py, docs/.site/llms.py]
extra_css: [site.css]
exclude_docs: |
  node_modules/
not_in_nav: |
  /examples/
  /repository/

theme:
  name: material
  font: false  # Use system fonts, so that the site needs no network.
  logo: images/logo.svg  # The hooks copy the console's icon there.
  favicon: images/logo.svg
  palette:  # The colours are in site.css.
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
      accent: custom
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      accent: custom
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - navigation.top
    - search.highlight
    - toc.follow

markdown_extensions:
  - md_in_html  # For the columns of the front page.
  - tables
  - pymdownx.highlight:
      pygments_lang_class: true  # Lets site.css tell samples from diagrams.
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # The same anchors as on GitHub.

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

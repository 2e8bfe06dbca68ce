extends: stylelint-config-recommended
rules:
  # The style sheet is ordered by component, and this rule compares the selectors of unrelated ones.
  no-descending-specificity: null

module.exports = [
  require("@eslint/js").configs.recommended,
  { files: ["assets/*.js"], languageOptions: { sourceType: "script", globals: require("globals").browser } },
];

// scripts/check-scripts sets NODE_PATH to where `scripts/need lint` installs these.
const js = require('@eslint/js');
const globals = require('globals');

const pages = '**/page/**';

module.exports = [
  js.configs.recommended,
  // The second pattern matches scripts without an extension.
  { files: ['**/*.{js,cjs,mjs}', '**/!(*.*)'], languageOptions: { globals: globals.browser } },
  { ignores: [pages], languageOptions: { globals: globals.node } },
];

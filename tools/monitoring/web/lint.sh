#!/bin/bash
# Runs ESLint, the TypeScript checker and Stylelint on the assets of the dashboard. Only this needs Node.js; building Luna does not.
set -euo pipefail
cd "$(dirname "$0")/../../.."

tools=$PWD/target/web-lint
if [ ! "$tools/installed" -nt tools/monitoring/web/lint.sh ]; then
    npm install --prefix "$tools" --loglevel error --no-audit --no-fund --ignore-scripts \
        eslint@9.9.1 @eslint/js@9.9.1 globals@15.9.0 typescript@5.9.3 stylelint@16.8.0 stylelint-config-recommended@14.0.1
    touch "$tools/installed"
fi
export PATH=$tools/node_modules/.bin:$PATH NODE_PATH=$tools/node_modules

cd tools/monitoring/web
eslint .
tsc --noEmit --allowJs --checkJs --strict --skipLibCheck --target es2022 assets/*.js
stylelint --config-basedir "$tools" assets/*.css

#!/bin/bash
# Runs ESLint, the TypeScript checker and Stylelint on the assets of the dashboard. Only this needs Node.js; building Luna does not.
set -euo pipefail
cd "$(dirname "$0")/../../.."

# tests/setup.sh puts Node.js there unless a suitable one is on PATH.
PATH=$PWD/target/node/bin:$PATH
tools=$PWD/target/web-lint
if [ ! "$tools/installed" -nt tools/monitoring/web/lint.sh ]; then
    npm install --prefix "$tools" --loglevel error --no-audit --no-fund --ignore-scripts \
        eslint@10.17.0 @eslint/js@10.0.1 globals@17.16.0 typescript@7.1.2 stylelint@18.3.0 stylelint-config-recommended@19.1.0
    touch "$tools/installed"
fi
export PATH=$tools/node_modules/.bin:$PATH NODE_PATH=$tools/node_modules

cd tools/monitoring/web
eslint .
tsc --noEmit --allowJs --checkJs --strict --skipLibCheck --target es2022 assets/*.js
stylelint --config-basedir "$tools" assets/*.css

// Opens a page in Chromium, and checks its layout. With SCREENSHOTS=DIR, each check also saves pictures.
'use strict';

const assert = require('node:assert/strict');
const { execSync } = require('node:child_process');
const { chromium } = require('playwright-core');

const DESKTOP = { width: 1280, height: 900 };
const PHONE = { width: 375, height: 740 };
/** Several elections at the longest delay fit into this time. */
const DEADLINE_MS = 60_000;

const launch = () => chromium.launch({ executablePath: execSync('command -v chromium').toString().trim() });

/** Opens a page with these options of Playwright, and passes it to a test. */
async function inChromium(url, options, test) {
  const browser = await launch();
  const page = await browser.newPage({ viewport: DESKTOP, ...options });
  try {
    page.setDefaultTimeout(DEADLINE_MS);
    page.on('pageerror', error => assert.fail(error));
    await page.addInitScript({ path: require.resolve('axe-core/axe.min.js') });
    await page.goto(url);
    await page.waitForSelector('#map .server', { state: 'attached' });
    await test(page);
  } catch (error) {
    console.log(await page.innerText('body'));
    throw error;
  } finally {
    await browser.close();
  }
}

/** Checks that the page fits the width of a phone and of a desktop, shows no missing value, and is accessible. */
async function checkLayout(page, name) {
  for (const [viewport, colorScheme] of [[PHONE, 'dark'], [DESKTOP, 'light']]) {
    await page.setViewportSize(viewport);
    await page.emulateMedia({ colorScheme });
    await page.waitForFunction(width => document.documentElement.scrollWidth <= width, viewport.width);
    assert.doesNotMatch(await page.innerText('main'), /undefined|null|NaN/);
    assert.deepEqual(await page.evaluate(seriousFaults), [], `axe-core: ${name}, ${colorScheme}`);
    assert.deepEqual(await page.evaluate(faintTexts), [], `contrast: ${name}, ${colorScheme}`);
    if (process.env.SCREENSHOTS) await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}-${colorScheme}.png`, fullPage: true });
  }
}

/** Runs in the page. Returns the serious and the critical faults that axe-core finds. */
async function seriousFaults() {
  const { violations } = await axe.run({ resultTypes: ['violations'], preload: false });
  const serious = violations.filter(({ impact }) => ['serious', 'critical'].includes(impact));
  return serious.flatMap(({ id, nodes }) => nodes.map(node => `${id}: ${node.html}`));
}

/** Runs in the page. Returns the drawn texts that lack contrast: axe-core judges neither SVG nor single digits. */
function faintTexts() {
  // WCAG 2, level AA.
  const CONTRAST_MIN = 4.5;
  const paper = getComputedStyle(document.body).backgroundColor;
  const parse = colour => new axe.commons.color.Color().parseString(colour);
  const isFaint = element => {
    const style = getComputedStyle(element);
    const disc = element.closest('.server')?.querySelector('.disc');
    const text = element instanceof SVGElement ? style.fill : style.color;
    const background = disc ? getComputedStyle(disc).fill : style.backgroundColor;
    const onPaper = [background, text].map(parse).map(colour => {
      colour.alpha *= style.opacity;
      return axe.commons.color.flattenColors(colour, parse(paper));
    });
    return axe.commons.color.getContrast(...onPaper) < CONTRAST_MIN;
  };
  return [...document.querySelectorAll('svg text, #logs > *')].filter(isFaint).map(element => element.outerHTML);
}

module.exports = { DESKTOP, PHONE, checkLayout, inChromium, launch };

// Uses the pages in Chromium, for the tests in `web.rs`: node browser.js TEST URL. With SCREENSHOTS=DIR, it also saves pictures.
'use strict';

const assert = require('node:assert/strict');
const { execSync } = require('node:child_process');
const { existsSync, readFileSync } = require('node:fs');
const { chromium } = require('playwright-core');

const DESKTOP = { width: 1280, height: 900 };
const PHONE = { width: 375, height: 740 };
/** Several elections at the longest delay fit into this time. */
const DEADLINE_MS = 60_000;
/** axe-core is slow, and the layout does not depend on the message delay, so the test checks it at one delay. */
const LAYOUT_DELAY_MS = 500;

let page;

const see = (selector, hasText) => page.locator(selector, { hasText }).first().waitFor({ state: 'attached' });
const seeCount = (selector, count) =>
  page.waitForFunction(([selector, count]) => document.querySelectorAll(selector).length === count, [selector, count]);
const click = name => page.getByRole('button', { name, exact: true }).click();
const server = id => `#map [data-server="${id}"]`;

async function controls() {
  await checkFirstView();
  for (const summary of await page.locator('summary').all()) await summary.click();
  // The page begins without a delay, so that choice comes last.
  for (const delay of [50, 200, 500, 0]) {
    console.log(`a delay of ${delay} ms`);
    await changeDelay(delay);
    await putAndGet(`${delay}`);
    await cutLinks(delay);
    await replaceLeader(delay);
    await loseMajority(delay);
    for (const span of ['3600', '300', '30']) {
      await page.selectOption('#span', span);
      await see('#lanes .lane.leader');
    }
    await divergeAndHeal(delay);
    assert.equal(await page.textContent('#failure'), '');
  }
  await page.getByRole('link', { name: 'lesson' }).click();
  await see('#position', 'Step 1 of');
  await page.getByRole('link', { name: 'live cluster' }).click();
  await healthyLeader();
  await page.route('**/state', route => route.abort());
  await see('#headline', 'unknown');
}

/** A newcomer has little to read before the first click. Numbers and hashes do not count as words. */
async function checkFirstView() {
  const WORDS_MAX = 180;
  await healthyLeader();
  const words = (await page.innerText('body')).match(/\b[a-z][a-z-]*\b/gi);
  assert(words.length <= WORDS_MAX, `${words.length} words`);
  await checkLayout('live-start');
}

/** Waits for a leader of a later term: for a moment, the page still shows the last responses from before the restart. */
async function changeDelay(delay) {
  await healthyLeader();
  await see('#headline', 'leads in term');
  const term = Number((await page.textContent('#headline')).match(/term (\d+)/)[1]);
  await page.selectOption('#delay', `${delay}`);
  await see('#events', `restart with a message delay of ${delay} ms`);
  await page.waitForFunction(term => document.querySelector('#headline').textContent.match(/leads in term (\d+)/)?.[1] > term, term);
}

/** Waits until all five servers run and show the same committed log. Returns the id of the leader. */
async function healthyLeader() {
  const leader = await page.waitForFunction(() => {
    const labels = id => [...document.querySelectorAll(`#logs [aria-label^="Server ${id},"]`)].map(entry => entry.ariaLabel.slice(9));
    const logs = new Set([1, 2, 3, 4, 5].map(id => labels(id).join()));
    const isSettled = logs.size === 1 && !document.querySelector('#logs .entry:not(.committed), #map .cut');
    return isSettled && document.querySelectorAll('#map .follower').length === 4 && document.querySelector('#map .leader')?.dataset.server;
  });
  return Number(await leader.jsonValue());
}

async function putAndGet(value) {
  await healthyLeader();
  await page.getByLabel('Key').fill("'delay'");
  await page.getByLabel('Value').fill(value);
  await click('Put');
  await see('#answer', 'Committed in block');
  await see('#blocks .requests', `put 'delay' ${value}`);
  await click('Get');
  await see('#answer', new RegExp(`^${value}$`));
  const rows = await page.$$eval('#blocks tr', rows => rows.map(row => ({ previous: row.cells[2].textContent, hash: row.cells[3].textContent })));
  assert.deepEqual(rows.slice(0, -1).map(row => row.previous), rows.slice(1).map(row => row.hash));
}

async function cutLinks(delay) {
  const leader = await healthyLeader();
  const follower = leader % 5 + 1;
  const [a, b] = [leader, follower].sort();
  await page.click(`[data-link="${a} ${b}"]`);
  await see('#headline', `Server ${follower} is cut off from it`);
  await seeCount('#map [data-kind=pre_vote_refusal]', 3);
  if (delay === LAYOUT_DELAY_MS) await checkLayout('live-refusals');
  await click(`Cut the link ${a}–${b}`);
  await seeCount('#map .cut', 0);
  for (const cutLinks of [4, 0]) {
    await click(`Cut all links of server ${follower}`);
    await seeCount('#map .cut', cutLinks);
  }
}

async function replaceLeader(delay) {
  const leader = await healthyLeader();
  // With a shorter delay, an election may fit between two polls.
  const phases = delay >= 200 ? ['.pre-candidate', '[data-kind=pre_vote]', '.candidate', '[data-kind=vote]'] : [];
  const seen = phases.map(phase => page.waitForFunction(phase => document.querySelector(`#map ${phase}`), phase));
  await page.click(server(leader));
  await see(server(leader), 'not running');
  await Promise.all(seen);
  await see('#headline', new RegExp(`leads in term \\d+. Server ${leader} is not running`));
  await page.press(server(leader), 'Enter');
}

async function loseMajority(delay) {
  await healthyLeader();
  await click('Cut the link 1–5');
  for (const id of [1, 2, 3]) await page.click(server(id));
  await see('#headline', '2 of 5 voters are known to work; 3 are needed');
  if (delay === LAYOUT_DELAY_MS) await checkLayout('live-stopped');
  await click('Repair');
  await healthyLeader();
}

/** A leader that is cut off appends a block, which a later leader replaces. */
async function divergeAndHeal(delay) {
  await healthyLeader();
  await click('Cut off the leader and write');
  await see('#hint', 'Press Repair');
  await see('#answer', 'after the cut was committed in block');
  await see('#blocks .requests', "put 'cut' 'after'");
  await see('#reason', 'The logs have diverged');
  assert(await page.isDisabled('#diverge'));
  const [index, term, oldLeader] = (await page.textContent('#reason')).match(/\d+/g);
  await see(`#logs [aria-label="Server ${oldLeader}, index ${index}, term ${term}"]`);
  await seeCount(`#logs .committed[aria-label*="index ${index},"]`, 4);
  const lostBlock = `#logs [aria-label*="index ${index}, term ${term}"]`;
  await seeCount(lostBlock, 1);
  if (delay === LAYOUT_DELAY_MS) await checkLayout('live-diverged');
  await click('Repair');
  await seeCount(lostBlock, 0);
}

async function readOnly() {
  await see('#where', 'read-only view from server 1');
  await see('#verdict', 'healthy: 1 more server may fail');
  assert.equal(await page.locator('#rows tr').count(), 4);
  await see('#headline', 'leads in term');
  for (const id of [1, 2, 3]) await see(`#logs .committed[aria-label^="Server ${id},"]`);
  assert.equal(await page.getByRole('button').count(), 0);
  assert.doesNotMatch(await page.content(), /secret/);
  await checkLayout('read-only');
}

async function lesson() {
  const scenes = await page.locator('#scene option').count();
  assert.equal(scenes, 11);
  assert(await page.isDisabled('#back'));
  for (let scene = 1; scene <= scenes; scene++) {
    const steps = Number((await page.textContent('#position')).split(' ').at(-1));
    for (let step = 1; step <= steps; step++) {
      await checkStep(scene, step);
      await page.keyboard.press('ArrowRight');
    }
  }
  assert(await page.isDisabled('#next'));

  await page.clock.install();
  const moves = [
    [() => page.selectOption('#scene', { index: 5 }), 1],
    [() => click('Next'), 2],
    [() => page.keyboard.press('ArrowLeft'), 1],
    [() => page.keyboard.press('p'), 2],
    [() => page.clock.fastForward(60_000), 3],
    [() => click('Pause'), 3],
    [() => page.clock.fastForward(60_000), 3],
    [() => click('Back'), 2],
    [() => page.click('#function'), 2],
    [() => page.reload(), 2],
  ];
  for (const [move, step] of moves) {
    await move();
    await page.waitForURL(url => url.hash === `#6.${step}`);
    await see('#position', `Step ${step} of`);
  }
  await checkServedLinks();
}

/** The addresses of all links, except for those to the paper and within the page. */
const lessonLinks = () =>
  page.$$eval('a[href]:not([href^="#"], [href$="/raft.pdf"])', links => links.map(link => link.href));

/** Checks the links of the lesson as the demo serves it, and as it is published. */
async function checkServedLinks() {
  const SITE = 'https://site.example/';
  const REPOSITORY = 'https://code.example/blob/main/';
  const html = readFileSync(new URL(page.url()), 'utf8');
  const linksOf = async body => {
    await page.route(`${SITE}lesson.html`, route => route.fulfill({ contentType: 'text/html', body }));
    await page.goto(`${SITE}lesson.html`);
    return lessonLinks();
  };
  assert.deepEqual(await linksOf(html), [SITE]);
  const published = await linksOf(html.replace(/^const REPOSITORY = null;$/m, `const REPOSITORY = '${REPOSITORY}';`));
  assert(published.includes(`${REPOSITORY}raft-core/src/node/paper.rs`));
  assert.deepEqual(published.filter(link => !link.startsWith(REPOSITORY)), [`${SITE}api/raft_net_tcp/index.html`]);
}

async function checkStep(scene, step) {
  await page.waitForURL(url => url.hash === `#${scene}.${step}`);
  assert.match(await page.textContent('#text'), /^[^*]+[.?]\)?$/);
  await see('#source', `fn ${await page.textContent('#function')}(`);
  for (const link of await lessonLinks()) assert(existsSync(new URL(link)), link);
  const { servers, messages, client, text } = await page.evaluate('steps[position]');
  await seeCount('#map .server', servers.length);
  await seeCount('#map .message', messages.length);
  await seeCount('#logs .entry', servers.flatMap(server => server.terms).length);
  await seeCount('#map .client', client ? 1 : 0);
  if (/nextIndex|matchIndex/.test(text)) {
    const { followers } = servers.find(server => server.role === 'leader');
    const expected = followers.map(({ match, next }) => `matchIndex ${match}▲nextIndex ${next}`);
    assert.deepEqual(await page.locator('#logs .progress').allTextContents(), expected);
  }
  await checkFitsOnPhone();
  await checkLayout(`lesson-${scene}-${step}`);
}

/** Checks that a phone shows the button Next, the text and the logs without scrolling. */
async function checkFitsOnPhone() {
  await page.setViewportSize(PHONE);
  // The page redraws the logs for the new width before the next frame.
  await page.evaluate(() => new Promise(requestAnimationFrame));
  for (const selector of ['#next', '#text', '#logs']) {
    const { y, height } = await page.locator(selector).boundingBox();
    assert(y >= 0 && y + height <= PHONE.height, `${page.url()}: ${selector} spans ${y} to ${y + height}`);
  }
}

/** Checks that the page fits the width of a phone and of a desktop, shows no missing value, and is accessible. */
async function checkLayout(name) {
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

async function main(test, url) {
  const browser = await chromium.launch({ executablePath: execSync('command -v chromium').toString().trim() });
  try {
    page = await browser.newPage({ viewport: DESKTOP, offline: url.startsWith('file:') });
    page.setDefaultTimeout(DEADLINE_MS);
    page.on('pageerror', error => assert.fail(error));
    await page.addInitScript({ path: require.resolve('axe-core/axe.min.js') });
    await page.goto(url);
    await see('#map .server');
    await { controls, readOnly, lesson }[test]();
  } catch (error) {
    console.log(await page.innerText('body'));
    throw error;
  } finally {
    await browser.close();
  }
}

main(...process.argv.slice(2));

// Searches the site that .ci/pages has built, and checks that its pages fit on a phone: node site.js
// With SCREENSHOTS=DIR, it also saves a picture of each page.
'use strict';

const assert = require('node:assert/strict');
const { pathToFileURL } = require('node:url');
const { DESKTOP, PHONE, launch } = require('./chromium.js');

const SITE = new URL('../../../../target/pages/', pathToFileURL(__filename));

/** Typical searches, each with a section that must be among its first three hits. */
const SEARCHES = {
  'add a server': 'OPERATIONS#add-a-server',
  'disk full': 'OPERATIONS#the-disk-is-full',
  'restore backup': 'OPERATIONS#restore',
  'renew certificate': 'SECURITY#renew-certificates',
  'election timeout': 'OPERATIONS#choose-an-election-timeout',
  'upgrade': 'OPERATIONS#rolling-upgrade',
  'lost quorum': 'OPERATIONS#quorum-loss-a-majority-of-the-disks-is-lost',
  'custom storage': 'GUIDE#write-a-custom-storage',
  'OutcomeUnknown': 'GUIDE#handle-a-failed-write',
  'failLink': 'STORE#make-servers-fail-with-failprocess-faillink-and-fixlink',
  'how many servers': 'FAQ#how-many-servers-should-i-run',
  'firewall ports': 'REFERENCE#ports',
  'list of metrics': 'REFERENCE#list-of-metrics',
  'server options': 'REFERENCE#server-options',
  'custom transport': 'GUIDE#write-a-custom-transport',
  'exit codes': 'REFERENCE#exit-codes',
  'install': 'FAQ#how-do-i-install-it-and-get-started',
  'systemd': 'OPERATIONS#on-three-machines-with-systemd',
};

async function checkSearch(page) {
  await page.goto(new URL('index.html', SITE).href);
  await page.click('#mdbook-search-toggle');
  for (const [query, section] of Object.entries(SEARCHES)) {
    await page.fill('#mdbook-searchbar', '');
    await page.locator('#mdbook-searchbar').pressSequentially(query);
    await page.locator('#mdbook-searchresults-header', { hasText: `'${query}'` }).waitFor();
    const links = await page.$$eval('#mdbook-searchresults a', all => all.map(link => link.getAttribute('href')));
    const hits = links.slice(0, 3).map(link => link.replace(/\.html[^#]*/, ''));
    assert(hits.includes(section), `"${query}" should find ${section}, but finds ${hits.join(', ')}`);
    console.log(`${query}: hit ${hits.indexOf(section) + 1}`);
  }
}

/** Tables and code blocks may scroll sideways, but a whole page must not. */
async function checkWidths(page) {
  const chapters = await page.$$eval('#mdbook-sidebar a[href$=".html"]', links => links.map(link => link.href));
  assert(chapters.length > 0);
  for (const viewport of [PHONE, DESKTOP]) {
    await page.setViewportSize(viewport);
    for (const chapter of chapters) {
      await page.goto(chapter);
      const name = `${chapter.split('/').pop()}-${viewport.width}`;
      const overflow = await page.$eval('#mdbook-content', content => content.scrollWidth - content.clientWidth);
      assert.equal(overflow, 0, `${name} is too wide`);
      if (process.env.SCREENSHOTS) await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}.png` });
    }
  }
}

async function main() {
  const browser = await launch();
  try {
    const page = await browser.newPage({ viewport: DESKTOP });
    await checkSearch(page);
    await checkWidths(page);
  } finally {
    await browser.close();
  }
}

main();
